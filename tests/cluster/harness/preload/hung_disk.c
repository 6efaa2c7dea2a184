/* Blocks each fdatasync and fsync while the file HUNG_DISK_FILE exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_when_responsive(long call, int descriptor) {
    const char *path = getenv("HUNG_DISK_FILE");
    while (path && access(path, F_OK) == 0) usleep(10000);
    return syscall(call, descriptor);
}

int fdatasync(int descriptor) { return sync_when_responsive(SYS_fdatasync, descriptor); }

int fsync(int descriptor) { return sync_when_responsive(SYS_fsync, descriptor); }
