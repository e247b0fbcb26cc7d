/* Skews the wall clock of one process by CLOCK_SKEW seconds. Loaded with LD_PRELOAD. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) {
        real = dlsym(RTLD_NEXT, "clock_gettime");
    }
    int result = real(clock, now);
    const char *skew = getenv("CLOCK_SKEW");
    if (clock == CLOCK_REALTIME && result == 0 && skew) {
        now->tv_sec += atol(skew);
    }
    return result;
}
