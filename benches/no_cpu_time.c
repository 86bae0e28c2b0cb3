/* Preloaded into a node under valgrind, where every command would count as slow and make the worker take breaks.
 * Its threads then seem to use no CPU time. */

#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock == CLOCK_THREAD_CPUTIME_ID) {
        *time = (struct timespec){};
        return 0;
    }
    return (int)syscall(SYS_clock_gettime, clock, time);
}
