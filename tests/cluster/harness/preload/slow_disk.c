/* Delays each fdatasync by 120 ms while the file SLOW_DISK_FILE exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    const char *path = getenv("SLOW_DISK_FILE");
    if (path && access(path, F_OK) == 0) usleep(120000);
    return syscall(SYS_fdatasync, descriptor);
}
