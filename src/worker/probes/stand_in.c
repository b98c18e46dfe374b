/* A stand-in for NVIDIA's management library (NVML). stand_in.rs describes the file that it reads.
 * With -DBEFORE_510, it lacks the functions that driver 470 lacks. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
    OK = 0,
    INVALID = 2,
    NOT_SUPPORTED = 3,
    NOT_FOUND = 6,
    TOO_SMALL = 7,
    NOT_LOADED = 9,
    LOST = 15
};
enum { LINES_MAX = 128, WORDS_MAX = 7, SLICES_MAX = 7, SWITCH_BUS = 200 };

typedef unsigned long long number;

struct line {
    char words[WORDS_MAX][80];
    /* Everything after the first word. */
    char rest[160];
    /* The handle of the GPU or slice that the line describes, from 1. It is 0 before the first one.
     */
    intptr_t device;
};

static int is(const struct line *line, const char *kind) {
    return strcmp(line->words[0], kind) == 0;
}
static number word(const struct line *line, int at) { return strtoull(line->words[at], NULL, 10); }
static int is_slice(const struct line *l) { return is(l, "slice") || is(l, "part"); }
static int is_gpu(const struct line *l) {
    return is(l, "gpu") || is(l, "mig") || is(l, "card") || is(l, "lost") || is(l, "hang");
}

/* The file, as the calling thread has last read it. The list ends with an empty line. */
static __thread struct line lines[LINES_MAX + 1];
#define EACH(l) for (struct line *l = lines; l->words[0][0]; l++)

static int read_file(void) {
    Dl_info here;
    char path[4096], text[256];
    lines[0].words[0][0] = 0;
    if (!dladdr((void *)read_file, &here)) return NOT_LOADED;
    snprintf(path, sizeof path, "%s.gpus", here.dli_fname);
    FILE *file = fopen(path, "r");
    if (!file) return NOT_LOADED;
    intptr_t device = 0;
    struct line *l = lines;
    while (l < lines + LINES_MAX && fgets(text, sizeof text, file)) {
        memset(l, 0, sizeof *l);
        char (*w)[80] = l->words;
        if (sscanf(text, "%79s %79s %79s %79s %79s %79s %79s", w[0], w[1], w[2], w[3], w[4], w[5],
                   w[6]) < 1)
            continue;
        sscanf(text, "%*s %159[^\n]", l->rest);
        device += is_gpu(l) || is_slice(l);
        l++->device = device;
    }
    l->words[0][0] = 0;
    fclose(file);
    return OK;
}

/* Finds a line of a device by its first word, and by its second one unless that is NULL. */
static struct line *find(void *device, const char *kind, const char *name) {
    EACH(l)
        if (l->device == (intptr_t)device && is(l, kind) && (!name || !strcmp(l->words[1], name)))
            return l;
    return NULL;
}

/* The line that introduces a device. */
static struct line *head(void *device) {
    EACH(l)
        if (l->device == (intptr_t)device) return l;
    return NULL;
}

/* Begins a query of a device, and returns its error. */
static int ask(void *device, const char *query) {
    struct line *l;
    while (read_file() == OK && find(device, "hang", NULL)) usleep(10000);
    if ((l = find(0, "delay", NULL))) usleep(1000 * word(l, 1));
    if (!head(device) || find(device, "lost", NULL)) return LOST;
    return (l = find(device, "error", query)) ? word(l, 2) : OK;
}

/* The answer in a `value` line, or else the default of the short forms. */
static int lookup(void *device, const char *query, number *value) {
    struct line *l = find(device, "value", query), *h = head(device);
    if (l) return *value = word(l, 2), OK;
    if ((l = find(device, "error", query))) return word(l, 2);
    if (is(h, "card") || is(h, "part")) return NOT_SUPPORTED;
    if (!strcmp(query, "minor") || !strcmp(query, "gpu_instance"))
        return *value = (intptr_t)device, OK;
    if (!strcmp(query, "mig_mode")) return *value = is(h, "mig"), OK;
    if (!strcmp(query, "total_mib")) return *value = word(h, 2), OK;
    if (!strcmp(query, "used_mib")) return *value = word(h, 3), OK;
    if (!strcmp(query, "utilization_percent") && !is_slice(h)) return *value = word(h, 6), OK;
    if (!strcmp(query, "compute_instance")) return *value = 0, OK;
    return NOT_SUPPORTED;
}

static int answer(void *device, const char *query, unsigned *to) {
    number value = 0;
    int result = ask(device, query) ?: lookup(device, query, &value);
    *to = value;
    return result;
}

/* A file beside the library shows whether its last user has opened or closed it. */
static void mark_open(int is_open) {
    Dl_info here;
    char path[4096];
    if (!dladdr((void *)mark_open, &here)) return;
    snprintf(path, sizeof path, "%s.open", here.dli_fname);
    FILE *file = is_open ? fopen(path, "w") : NULL;
    if (file) fclose(file);
    if (!is_open) unlink(path);
}

int nvmlInit_v2(void) {
    struct line *l;
    int result = read_file() ?: (l = find(0, "error", "init")) ? (int)word(l, 2) : OK;
    if (result == OK) mark_open(1);
    return result;
}

int nvmlShutdown(void) {
    while (read_file() == OK && find(0, "shutdown", "hangs")) usleep(10000);
    mark_open(0);
    return OK;
}

static const char *version(void) {
    struct line *l = find(0, "driver", NULL);
    return l ? l->words[1] : "580.95.05";
}

int nvmlSystemGetDriverVersion(char *to, unsigned size) {
    read_file();
    snprintf(to, size, "%s", version());
    return OK;
}

int nvmlDeviceGetCount_v2(unsigned *count) {
    read_file();
    *count = 0;
    EACH(l) *count += is_gpu(l);
    return OK;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **device) {
    read_file();
    EACH(l)
        if (is_gpu(l) && !index--) return ask(*device = (void *)l->device, "identity");
    return INVALID;
}

int nvmlDeviceGetMaxMigDeviceCount(void *device, unsigned *count) {
    *count = SLICES_MAX;
    return ask(device, "slices");
}

int nvmlDeviceGetMigDeviceHandleByIndex(void *device, unsigned index, void **slice) {
    read_file();
    for (unsigned next = 0; next <= index; next++) {
        struct line *l = head(*slice = (char *)device + 1 + next);
        if (!l || !is_slice(l)) return NOT_FOUND;
    }
    return OK;
}

int nvmlDeviceGetUUID(void *device, char *uuid, unsigned size) {
    int result = ask(device, "identity");
    if (result == OK) snprintf(uuid, size, "%s", head(device)->words[1]);
    return result;
}

int nvmlDeviceGetName(void *device, char *name, unsigned size) {
    int result = ask(device, "identity");
    struct line *l = find(device, "model", NULL);
    if (result == OK) snprintf(name, size, "%s", l ? l->rest : "Stand-in");
    return result;
}

int nvmlDeviceGetMigMode(void *device, unsigned *current, unsigned *pending) {
    *pending = 0;
    return answer(device, "mig_mode", current);
}

int nvmlDeviceGetMinorNumber(void *device, unsigned *minor) {
    return answer(device, "minor", minor);
}
int nvmlDeviceGetGpuInstanceId(void *device, unsigned *id) {
    return answer(device, "gpu_instance", id);
}
int nvmlDeviceGetComputeInstanceId(void *device, unsigned *id) {
    return answer(device, "compute_instance", id);
}
int nvmlDeviceGetComputeMode(void *device, unsigned *mode) {
    return answer(device, "compute_mode", mode);
}
int nvmlDeviceGetDisplayActive(void *device, unsigned *is_active) {
    return answer(device, "display_active", is_active);
}
int nvmlDeviceGetUtilizationRates(void *device, unsigned rates[2]) {
    return answer(device, "utilization_percent", rates);
}

/* Only the uncorrectable errors since the last reset come from the file. Every card has had some in
 * its lifetime. */
int nvmlDeviceGetTotalEccErrors(void *device, unsigned is_uncorrectable, unsigned is_lifetime,
                                number *count) {
    *count = 2;
    if (is_lifetime || !is_uncorrectable) return OK;
    return ask(device, "uncorrectable_errors") ?: lookup(device, "uncorrectable_errors", count);
}

struct field {
    unsigned id, scope;
    long long timestamp, latency;
    unsigned type, result;
    number value;
};

int nvmlDeviceGetFieldValues(void *device, int count, struct field *fields) {
    enum { UNSIGNED_LONG_LONG = 3 };
    int result = ask(device, "fields");
    for (struct field *f = fields; result == OK && f < fields + count; f++) {
        const char *query = f->id == 230   ? "recovery_action"
                            : f->id == 144 ? "remap_pending"
                            : f->id == 145 ? "remap_failure"
                            : f->id == 31  ? "retirement_pending"
                                           : "another field";
        f->type = UNSIGNED_LONG_LONG;
        f->result = lookup(device, query, &f->value);
    }
    return result;
}

/* Returns the total, the reserved, the free and the used memory. */
static int memory(void *device, number bytes[4]) {
    number total = 0, reserved = 0, used = 0;
    int result = ask(device, "total_mib") ?: lookup(device, "total_mib", &total);
    if (result != OK) return result;
    lookup(device, "reserved_mib", &reserved);
    lookup(device, "used_mib", &used);
    memcpy(bytes,
           (number[]){total << 20, reserved << 20, (total - reserved - used) << 20, used << 20},
           4 * sizeof *bytes);
    return OK;
}

int nvmlDeviceGetMemoryInfo(void *device, number to[3]) {
    number bytes[4] = {0};
    int result = memory(device, bytes);
    to[0] = bytes[0], to[1] = bytes[2], to[2] = bytes[1] + bytes[3];
    return result;
}

/* Lists the processes whose lists contain the letter. The drivers 535.43 to 535.86 have a fourth
 * word in each entry. */
static int list_processes(void *device, const char *query, char letter, unsigned *count,
                          number *entries) {
    int result = ask(device, query);
    if (result != OK) return result;
    int is_wide = strcmp(version(), "535.43") >= 0 && strcmp(version(), "535.87") < 0 &&
                  strchr(version() + 4, '.') == version() + 6;
    unsigned words = is_wide ? 4 : 3, room = *count;
    *count = 0;
    EACH(l) {
        number pid = 0, mib = 0;
        if (is(l, "xorg") && letter == 'G' && is(head(device), "gpu")) pid = word(l, 1), mib = 4;
        if (l == head(device) && letter != 'M') pid = word(l, 4), mib = word(l, 5);
        if (l->device == (intptr_t)device && is(l, "process") && strchr(l->words[1], letter))
            pid = word(l, 2), mib = word(l, 3);
        if (pid && (*count)++ < room)
            memcpy(entries + (*count - 1) * words, (number[]){pid, mib << 20, -1, 0},
                   words * sizeof *entries);
    }
    return *count > room ? TOO_SMALL : OK;
}

#define PROCESS_LISTS(v) \
    int nvmlDeviceGetComputeRunningProcesses_##v(void *d, unsigned *n, number *to) { \
        return list_processes(d, "compute_processes", 'C', n, to); \
    } \
    int nvmlDeviceGetGraphicsRunningProcesses_##v(void *d, unsigned *n, number *to) { \
        return list_processes(d, "graphics_processes", 'G', n, to); \
    } \
    int nvmlDeviceGetMPSComputeRunningProcesses_##v(void *d, unsigned *n, number *to) { \
        return list_processes(d, "mps_processes", 'M', n, to); \
    }

PROCESS_LISTS(v2)

#ifndef BEFORE_510
PROCESS_LISTS(v3)

/* The first word is the version of the structure. */
int nvmlDeviceGetMemoryInfo_v2(void *device, number to[5]) { return memory(device, to + 1); }
int nvmlDeviceGetNumaNodeId(void *device, unsigned *node) {
    return answer(device, "numa_node", node);
}
#endif

/* The bus of a GPU is its handle. */
struct pci {
    char legacy_id[16];
    unsigned domain, bus, device, device_id, subsystem_id;
    char id[32];
};

int nvmlDeviceGetPciInfo_v3(void *device, struct pci *pci) {
    *pci = (struct pci){.bus = (intptr_t)device};
    return OK;
}

/* Returns the other end of an NVLink as a bus, or 0 if the link is not active. */
static unsigned nvlink(void *device, unsigned link) {
    number own = (intptr_t)device;
    read_file();
    EACH(l) {
        number count = word(l, 1), a = word(l, 2) + 1,
               b = is(l, "switch") ? SWITCH_BUS : word(l, 3) + 1;
        if (!(is(l, "nvlink") || is(l, "switch")) || (a != own && b != own)) continue;
        if (link < count) return a == own ? b : a;
        link -= count;
    }
    return 0;
}

int nvmlDeviceGetNvLinkState(void *device, unsigned link, unsigned *is_active) {
    *is_active = nvlink(device, link) != 0;
    return OK;
}

int nvmlDeviceGetNvLinkRemotePciInfo_v2(void *device, unsigned link, struct pci *pci) {
    *pci = (struct pci){.bus = nvlink(device, link)};
    return pci->bus ? OK : NOT_SUPPORTED;
}

int nvmlDeviceGetTopologyCommonAncestor(void *a, void *b, unsigned *level) {
    read_file();
    *level = 50;
    EACH(l)
        if (is(l, "pcie") && word(l, 2) + 1 == (uintptr_t)a && word(l, 3) + 1 == (uintptr_t)b)
            *level = word(l, 1);
    return OK;
}
