/* Kills the process before its CUT_AT-th change to a file under the directory CUT_BELOW. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <unistd.h>

static void count(const char *path) {
    static int calls;
    char whole[8192];
    if (path && *path != '/' && getcwd(whole, 4096)) {
        snprintf(whole + strlen(whole), 4096, "/%s", path);
        path = whole;
    }
    const char *below = getenv("CUT_BELOW"), *at = getenv("CUT_AT");
    if (path && below && at && !strncmp(path, below, strlen(below)) &&
        __atomic_add_fetch(&calls, 1, __ATOMIC_SEQ_CST) == atoi(at)) {
        kill(getpid(), SIGKILL);
        pause();
    }
}

static void count_file(int file) {
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length > 0) {
        path[length] = 0;
        count(path);
    }
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

#define BY_FILE(type, name, parameters, ...) \
    type name parameters { count_file(file); return REAL(name)(__VA_ARGS__); }
#define BY_PATH(type, name, parameters, ...) \
    type name parameters { count(path); return REAL(name)(__VA_ARGS__); }

BY_FILE(ssize_t, write, (int file, const void *bytes, size_t length), file, bytes, length)
BY_FILE(ssize_t, pwrite64, (int file, const void *bytes, size_t length, off64_t at), file, bytes, length, at)
BY_FILE(int, fsync, (int file), file)
BY_FILE(int, fdatasync, (int file), file)
BY_FILE(int, ftruncate64, (int file, off64_t length), file, length)
BY_PATH(int, mkdir, (const char *path, mode_t mode), path, mode)
BY_PATH(int, rename, (const char *path, const char *to), path, to)
BY_PATH(int, unlink, (const char *path), path)
BY_PATH(int, rmdir, (const char *path), path)

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = va_arg(rest, mode_t);
    va_end(rest);
    if (flags & (O_CREAT | O_TRUNC))
        count(path);
    return REAL(open64)(path, flags, mode);
}
