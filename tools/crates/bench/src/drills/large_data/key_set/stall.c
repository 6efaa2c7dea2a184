// An LD_PRELOAD library that blocks the syncs of a process while the file $DRILL_STALL exists.
// Each blocked sync appends a byte to that file.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_by(long call, int file) {
    const char *path = getenv("DRILL_STALL");
    int marker = path ? open(path, O_WRONLY | O_APPEND | O_CLOEXEC) : -1;
    if (marker >= 0) {
        if (write(marker, "s", 1) < 0) abort();
        close(marker);
        while (!access(path, F_OK)) usleep(10000);
    }
    return (int)syscall(call, file);
}

int fsync(int file) { return sync_by(SYS_fsync, file); }
int fdatasync(int file) { return sync_by(SYS_fdatasync, file); }
int syncfs(int file) { return sync_by(SYS_syncfs, file); }
