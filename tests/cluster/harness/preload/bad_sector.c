/* Fails every read of one sector with EIO. BAD_SECTOR has the file's device, its inode and the
   offset of a byte in the sector. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(int file, off64_t at, size_t bytes) {
    unsigned long device, inode;
    long bad;
    struct stat status;
    const char *sector = getenv("BAD_SECTOR");
    if (!sector || sscanf(sector, "%lu %lu %ld", &device, &inode, &bad) != 3) return 0;
    if (fstat(file, &status) != 0 || status.st_dev != device || status.st_ino != inode) return 0;
    if (at < 0) at = lseek64(file, 0, SEEK_CUR);
    bad -= bad % 512;
    if (at >= bad + 512 || at + (off64_t)bytes <= bad) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int file, void *to, size_t bytes) {
    return fails(file, -1, bytes) ? -1 : syscall(SYS_read, file, to, bytes);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t at) {
    return fails(file, at, bytes) ? -1 : syscall(SYS_pread64, file, to, bytes, at);
}
