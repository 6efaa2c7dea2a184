/* Fails every read of a bad sector with EIO, for the cluster tests and for tools/chaos.

   BAD_SECTOR names a sector that stays bad: the file's device, its inode and the offset of a byte
   in the sector.

   BAD_SECTORS is a directory in which sectors can go bad while the process runs. A symbolic link
   named DEVICE-INODE has the offset as its target. It applies only while the file has the sticky
   bit, which a later file with the same inode lacks. As on a disk, a write remaps such a sector. */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define SECTOR_BYTES 512

/* Whether an access includes the sector of the byte `bad`. A negative `at` is the file position. */
static int includes(int file, off64_t at, size_t bytes, long bad) {
    if (at < 0) at = lseek64(file, 0, SEEK_CUR);
    bad -= bad % SECTOR_BYTES;
    return at < bad + SECTOR_BYTES && at + (off64_t)bytes > bad;
}

static int meets_fixed_sector(int file, off64_t at, size_t bytes) {
    unsigned long device, inode;
    long bad;
    struct stat status;
    const char *sector = getenv("BAD_SECTOR");
    if (!sector || sscanf(sector, "%lu %lu %ld", &device, &inode, &bad) != 3) return 0;
    if (fstat(file, &status) != 0 || status.st_dev != device || status.st_ino != inode) return 0;
    return includes(file, at, bytes, bad);
}

/* If the access meets a sector of BAD_SECTORS, `link` gets the path of its link. */
static int meets_listed_sector(int file, off64_t at, size_t bytes, char link[PATH_MAX]) {
    struct stat status;
    const char *directory = getenv("BAD_SECTORS");
    if (!directory || fstat(file, &status) != 0 || !(status.st_mode & S_ISVTX)) return 0;
    unsigned long device = status.st_dev, inode = status.st_ino;
    snprintf(link, PATH_MAX, "%s/%lu-%lu", directory, device, inode);
    char offset[24] = {0};
    if (readlink(link, offset, sizeof offset - 1) < 0) return 0;
    return includes(file, at, bytes, atol(offset));
}

static int fails(int file, off64_t at, size_t bytes) {
    char link[PATH_MAX];
    int is_bad = meets_fixed_sector(file, at, bytes) || meets_listed_sector(file, at, bytes, link);
    if (is_bad) errno = EIO;
    return is_bad;
}

static void remap(int file, off64_t at, size_t bytes) {
    char link[PATH_MAX];
    if (meets_listed_sector(file, at, bytes, link)) unlink(link);
}

ssize_t read(int file, void *to, size_t bytes) {
    return fails(file, -1, bytes) ? -1 : syscall(SYS_read, file, to, bytes);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t at) {
    return fails(file, at, bytes) ? -1 : syscall(SYS_pread64, file, to, bytes, at);
}

ssize_t write(int file, const void *from, size_t bytes) {
    remap(file, -1, bytes);
    return syscall(SYS_write, file, from, bytes);
}

ssize_t pwrite64(int file, const void *from, size_t bytes, off64_t at) {
    remap(file, at, bytes);
    return syscall(SYS_pwrite64, file, from, bytes, at);
}
