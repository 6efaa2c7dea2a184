/* Shifts the wall clock of a process. CLOCK_FILE has two offsets in seconds: one for processes with
   an even PID, and one for those with an odd PID. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    const char *path = getenv("CLOCK_FILE");
    FILE *file = clock == CLOCK_REALTIME && path ? fopen(path, "r") : NULL;
    long ahead[2];
    if (file && fscanf(file, "%ld %ld", &ahead[0], &ahead[1]) == 2) time->tv_sec += ahead[getpid() % 2];
    if (file) fclose(file);
    return result;
}
