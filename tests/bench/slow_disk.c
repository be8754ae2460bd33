/* A slower disk for any program: preloaded, it makes every sync take SYNC_MS milliseconds longer (fractions are
   allowed), as on a network volume.
     cc -shared -fPIC -O2 -o slow_disk.so slow_disk.c -ldl
     SYNC_MS=5 LD_PRELOAD=$PWD/slow_disk.so PROGRAM
   The data is still synced: the real system call follows the delay. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <time.h>

static struct timespec longer;

__attribute__((constructor)) static void read_sync_ms(void) {
    const char *text = getenv("SYNC_MS");
    double seconds = text ? strtod(text, NULL) / 1000 : 0;
    if (seconds > 0) {
        longer.tv_sec = (time_t)seconds;
        longer.tv_nsec = (long)((seconds - (double)longer.tv_sec) * 1e9);
    }
}

static void wait_longer(void) {
    struct timespec left = longer;
    while (nanosleep(&left, &left) == -1 && errno == EINTR) {
    }
}

#define SLOWER(name)                                  \
    int name(int fd) {                                \
        static int (*original)(int);                  \
        if (!original) {                              \
            *(void **)&original = dlsym(RTLD_NEXT, #name); \
        }                                             \
        wait_longer();                                \
        return original(fd);                          \
    }

SLOWER(fsync)
SLOWER(fdatasync)
SLOWER(syncfs)
