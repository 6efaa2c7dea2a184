// An LD_PRELOAD library that stalls a process's syncs while the file $CHAOS_STALL exists.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_by(long call, int file) {
    const char *marker = getenv("CHAOS_STALL");
    while (marker && access(marker, F_OK) == 0) usleep(10000);
    return (int)syscall(call, file);
}

int fsync(int file) { return sync_by(SYS_fsync, file); }
int fdatasync(int file) { return sync_by(SYS_fdatasync, file); }
