/* The arithmetic of error feedback around gossip, in one pass (see transforms/estimates.py). */
#include "portable.h"

typedef struct {
    const float *x, *estimate;
    double *difference;
} Difference;

typedef struct {
    const float *x, *estimate;
    const double *pull, *mixed, *dropped;
    float *result, *new_estimate;
    double *new_pull;
} Advance;

INLINE int subtract_estimate(const Difference *job, int64_t begin, int64_t end) {
    const Difference t = *job;
    EACH(end - begin) t.difference[begin + i] = (double)t.x[begin + i] - t.estimate[begin + i];
    return OK;
}

INLINE int advance_estimate(const Advance *job, int64_t begin, int64_t end) {
    const Advance t = *job;
    EACH(end - begin) {
        int64_t at = begin + i;
        double x = t.x[at], estimate = t.estimate[at], difference = x - estimate;
        double pull = t.pull[at] + (t.mixed[at] - difference);
        t.new_estimate[at] = (float)(estimate + (difference - t.dropped[at]));
        t.new_pull[at] = pull;
        t.result[at] = (float)(x + pull);
    }
    return OK;
}

KERNEL(ptcollect_subtract_estimate, subtract_estimate, Difference)
KERNEL(ptcollect_advance_estimate, advance_estimate, Advance)
