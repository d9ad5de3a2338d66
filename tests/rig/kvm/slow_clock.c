/* Divides the speed of QEMU's monotonic clock by $RIG_SLOWDOWN. All timers of the emulated machine derive from it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <time.h>

static const int64_t NANOS = 1000000000;
static int slowdown;
static int (*next_clock_gettime)(clockid_t, struct timespec *);
static int (*next_ppoll)(struct pollfd *, nfds_t, const struct timespec *, const sigset_t *);

/* Not a constructor, because those of other libraries may read the clock first. */
static void initialise(void) {
    if (slowdown) return;
    next_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    next_ppoll = dlsym(RTLD_NEXT, "ppoll");
    slowdown = atoi(getenv("RIG_SLOWDOWN"));
}

static int64_t to_nanos(const struct timespec *time) { return time->tv_sec * NANOS + time->tv_nsec; }

static struct timespec from_nanos(int64_t nanos) { return (struct timespec){nanos / NANOS, nanos % NANOS}; }

int clock_gettime(clockid_t clock, struct timespec *time) {
    initialise();
    if (next_clock_gettime(clock, time)) return -1;
    if (clock == CLOCK_MONOTONIC) *time = from_nanos(to_nanos(time) / slowdown);
    return 0;
}

/* QEMU waits for its next timer here. */
int ppoll(struct pollfd *fds, nfds_t count, const struct timespec *timeout, const sigset_t *signals) {
    initialise();
    if (!timeout) return next_ppoll(fds, count, NULL, signals);
    struct timespec stretched = from_nanos(to_nanos(timeout) * slowdown);
    return next_ppoll(fds, count, &stretched, signals);
}
