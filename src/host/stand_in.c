/* A stand-in for NVIDIA's management library (NVML). stand_in.rs describes the file that it reads. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { OK = 0, INVALID = 2, NOT_SUPPORTED = 3, NOT_FOUND = 6, TOO_SMALL = 7, NOT_LOADED = 9, LOST = 15, UNKNOWN = 999 };
enum { LINES_MAX = 64, SLICES_MAX = 7 };

struct line {
    char kind[16], uuid[80];
    unsigned long long memory, used, process_used;
    unsigned pid, busy;
};

struct memory_v2 {
    unsigned version;
    unsigned long long total, reserved, free, used;
};

struct process {
    unsigned pid;
    unsigned long long used;
    unsigned gpu_instance, compute_instance;
};

/* Returns the number of lines, or -1 without the file. */
static int read_lines(struct line *lines) {
    Dl_info here;
    char path[4096], text[256];
    if (!dladdr((void *)read_lines, &here)) return -1;
    snprintf(path, sizeof path, "%s.gpus", here.dli_fname);
    FILE *file = fopen(path, "r");
    if (!file) return -1;
    int count = 0;
    while (count < LINES_MAX && fgets(text, sizeof text, file)) {
        struct line *l = &lines[count++];
        memset(l, 0, sizeof *l);
        sscanf(text, "%15s %79s %llu %llu %u %llu %u", l->kind, l->uuid, &l->memory, &l->used, &l->pid, &l->process_used,
               &l->busy);
    }
    fclose(file);
    return count;
}

static int is(const struct line *line, const char *kind) { return strcmp(line->kind, kind) == 0; }

/* Whether the line has an index of its own in the list of GPUs. */
static int is_gpu(const struct line *l) { return !is(l, "slice") && !is(l, "nvlink") && !is(l, "switch") && !is(l, "pcie"); }

/* A handle is the number of its line, from 1. Waits while the line says "hang". */
static int find(void *device, struct line *found) {
    struct line lines[LINES_MAX];
    intptr_t at = (intptr_t)device;
    for (;;) {
        if (at < 1 || at > read_lines(lines)) return LOST;
        *found = lines[at - 1];
        if (!is(found, "hang")) return is(found, "lost") ? LOST : OK;
        usleep(10000);
    }
}

int nvmlInit_v2(void) {
    struct line lines[LINES_MAX];
    return read_lines(lines) < 0 ? NOT_LOADED : OK;
}

int nvmlShutdown(void) { return OK; }

int nvmlDeviceGetCount_v2(unsigned *count) {
    struct line lines[LINES_MAX];
    int total = read_lines(lines);
    *count = 0;
    for (int i = 0; i < total; i++) *count += is_gpu(&lines[i]);
    return OK;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **device) {
    struct line lines[LINES_MAX], line;
    int total = read_lines(lines);
    for (int i = 0; i < total; i++) {
        if (!is_gpu(&lines[i]) || index--) continue;
        *device = (void *)(intptr_t)(i + 1);
        return find(*device, &line);
    }
    return INVALID;
}

int nvmlDeviceGetMigMode(void *device, unsigned *current, unsigned *pending) {
    struct line line = {0};
    int result = find(device, &line);
    *current = *pending = is(&line, "mig");
    if (result != OK || is(&line, "mig")) return result;
    return is(&line, "migerror") ? UNKNOWN : is(&line, "gpu") ? OK : NOT_SUPPORTED;
}

int nvmlDeviceGetMaxMigDeviceCount(void *device, unsigned *count) {
    *count = SLICES_MAX;
    return OK;
}

int nvmlDeviceGetMigDeviceHandleByIndex(void *device, unsigned index, void **slice) {
    struct line lines[LINES_MAX];
    intptr_t at = (intptr_t)device + index;
    int total = read_lines(lines);
    for (intptr_t i = (intptr_t)device; i <= at; i++)
        if (i >= total || !is(&lines[i], "slice")) return NOT_FOUND;
    *slice = (void *)(at + 1);
    return OK;
}

static int text(void *device, const char *fixed, char *to, unsigned size) {
    struct line line = {0};
    int result = find(device, &line);
    if (result == OK) snprintf(to, size, "%s", fixed ? fixed : line.uuid);
    return result;
}

int nvmlDeviceGetUUID(void *device, char *uuid, unsigned size) { return text(device, NULL, uuid, size); }

int nvmlDeviceGetName(void *device, char *name, unsigned size) { return text(device, "Stand-in", name, size); }

/* The minor number and the GPU instance are the handle, so that they differ from the index. */
int nvmlDeviceGetMinorNumber(void *device, unsigned *minor) {
    *minor = (intptr_t)device;
    return OK;
}

int nvmlDeviceGetGpuInstanceId(void *device, unsigned *id) { return nvmlDeviceGetMinorNumber(device, id); }

int nvmlDeviceGetComputeInstanceId(void *device, unsigned *id) {
    *id = 0;
    return OK;
}

int nvmlDeviceGetDisplayActive(void *device, unsigned *is_active) {
    struct line line = {0};
    int result = find(device, &line);
    *is_active = is(&line, "desktop");
    return result;
}

int nvmlDeviceGetMemoryInfo_v2(void *device, struct memory_v2 *memory) {
    struct line line = {0};
    int result = find(device, &line);
    if (result != OK) return result;
    if (is(&line, "sizeless")) return NOT_SUPPORTED;
    memory->total = line.memory << 20;
    memory->reserved = 0;
    memory->used = line.used << 20;
    memory->free = memory->total - memory->used;
    return OK;
}

int nvmlDeviceGetUtilizationRates(void *device, unsigned rates[2]) {
    struct line line = {0};
    int result = find(device, &line);
    rates[0] = rates[1] = line.busy;
    return is(&line, "slice") ? NOT_SUPPORTED : result;
}

static int list_processes(void *device, int of_compute, unsigned *count, struct process *processes) {
    struct line line = {0};
    int result = find(device, &line);
    if (of_compute && is(&line, "desktop")) line.pid = 0;
    unsigned room = *count;
    *count = line.pid != 0;
    if (result != OK || !line.pid) return result;
    if (!room) return TOO_SMALL;
    processes[0] = (struct process){line.pid, line.process_used << 20, -1u, -1u};
    return OK;
}

int nvmlDeviceGetComputeRunningProcesses_v3(void *device, unsigned *count, struct process *processes) {
    return list_processes(device, 1, count, processes);
}

/* Every process also renders. */
int nvmlDeviceGetGraphicsRunningProcesses_v3(void *device, unsigned *count, struct process *processes) {
    return list_processes(device, 0, count, processes);
}

/* The bus of a GPU is its handle. That of a switch is 200. */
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
    struct line lines[LINES_MAX];
    int total = read_lines(lines);
    unsigned long long own = (intptr_t)device;
    for (struct line *l = lines; l < lines + total; l++) {
        unsigned long long a = l->memory + 1, b = is(l, "switch") ? 200 : l->used + 1;
        if (!(is(l, "nvlink") || is(l, "switch")) || (a != own && b != own)) continue;
        unsigned count = atoi(l->uuid);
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
    struct line lines[LINES_MAX];
    int total = read_lines(lines);
    *level = 50;
    for (struct line *l = lines; l < lines + total; l++)
        if (is(l, "pcie") && l->memory + 1 == (uintptr_t)a && l->used + 1 == (uintptr_t)b) *level = atoi(l->uuid);
    return OK;
}
