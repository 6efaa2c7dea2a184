/* Blocks each fdatasync while the file HUNG_DISK_FILE exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    const char *path = getenv("HUNG_DISK_FILE");
    while (path && access(path, F_OK) == 0) usleep(10000);
    return syscall(SYS_fdatasync, descriptor);
}
