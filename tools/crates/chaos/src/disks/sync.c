// An LD_PRELOAD library that delays or skips the syncs of a cluster's processes.
// CHAOS_SYNC is the maximum delay before a sync, in milliseconds, or "never".
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int sync_by(long call, int file) {
    const char *how = getenv("CHAOS_SYNC");
    if (how && !strcmp(how, "never")) return 0;
    long most = how ? atol(how) * 1000000 : 0;
    if (most > 0) {
        struct timespec wait;
        clock_gettime(CLOCK_MONOTONIC, &wait);
        wait.tv_sec = 0;
        wait.tv_nsec = wait.tv_nsec / 1000 * 7919 % most;
        nanosleep(&wait, NULL);
    }
    return (int)syscall(call, file);
}

int fsync(int file) { return sync_by(SYS_fsync, file); }
int fdatasync(int file) { return sync_by(SYS_fdatasync, file); }
int syncfs(int file) { return sync_by(SYS_syncfs, file); }
