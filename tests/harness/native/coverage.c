/* Counts the edges that `-fsanitize-coverage=trace-pc` reports, with the order of magnitude of their counts. */
#include <stdint.h>
#include <string.h>

enum { EDGES = 1 << 13 };

static uint8_t counts[EDGES];
static uint8_t seen[EDGES];
static uintptr_t previous;

void __sanitizer_cov_trace_pc(void) {
    uintptr_t place = (uintptr_t)__builtin_return_address(0);
    uint8_t *count = &counts[(place ^ previous) % EDGES];
    *count += *count < UINT8_MAX;
    previous = place >> 1;
}

/* Return how many pairs of an edge and a magnitude are new since the last call. */
int new_features(void) {
    int found = 0;
    for (int edge = 0; edge < EDGES; edge++) {
        if (!counts[edge])
            continue;
        uint8_t magnitude = 1 << (31 - __builtin_clz(counts[edge]));
        found += !(seen[edge] & magnitude);
        seen[edge] |= magnitude;
    }
    memset(counts, 0, EDGES);
    previous = 0;
    return found;
}
