/* DiLoCo's outer step in one pass over memory, rounded as parameters.outer.Sgd rounds it.
 * outer_step.py checks every pointer and size. */
#include "portable.h"

typedef struct {
    float *gradient;
    const float *param, *momentum; /* NULL: there is no momentum */
    float *new_param, *new_momentum;
    float lr, decay;
    int32_t is_nesterov, overwrites_gradient;
} OuterStep;

INLINE int run_outer_step(const OuterStep *job, int64_t begin, int64_t end) {
    const OuterStep s = *job;
    float *copy = s.overwrites_gradient ? s.gradient : s.new_param;
    EACH(end - begin) {
        const int64_t k = begin + i;
        float step = s.gradient[k];
        if (s.momentum) {
            const float momentum = s.new_momentum[k] = s.momentum[k] * s.decay + step;
            step = s.is_nesterov ? step + s.decay * momentum : momentum;
        }
        copy[k] = s.new_param[k] = s.param[k] + -s.lr * step;
    }
    return OK;
}

KERNEL(ptcollect_outer_step, run_outer_step, OuterStep)
