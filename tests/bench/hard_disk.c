// Serves the file DIR/disk from memory through FUSE, at the pace of a hard disk, and counts the disk's work.
//
// The model transfers 150 MB/s, and takes 8 ms for a seek. It is generous: requests are served in elevator
// order, 32 MiB of writes are cached, a short gap costs only the time to pass over it, and the last 2 MiB
// that passed under the head are read again for free.
//
// Usage: hard_disk DIR COUNTERS. COUNTERS becomes a file that holds `struct counters`.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define MIB (1ll << 20)
#define DISK_BYTES (8192 * MIB)
#define WRITE_CACHE_BYTES (32 * MIB)
#define READ_BUFFER_BYTES (2 * MIB)
#define SEEK_US 8000
#define BYTES_PER_US 150
// Oversleeping by up to this time is made up for.
#define CATCH_UP_US 4000
#define JOBS_MAX 8192
#define DISK_INODE 2
#define VALID_S 9999

// Shared with beside_ext4.py, which sets `slowdown`: the real time that passes per unit of the disk's time.
static struct counters {
    int64_t read_bytes, busy_us, writes, slowdown;
} *counters;

static struct job {
    uint64_t id;
    int64_t at, length;
    bool is_write;
} jobs[JOBS_MAX];
static int job_count;

static int device;
static char *memory;
static int64_t head;
// Where the head began to read without interruption.
static int64_t run_start;
static int64_t cached_bytes;
static int64_t free_at_us;
// The flush that waits for the write cache, or 0.
static uint64_t flush_id;

static int64_t now_us(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000ll + time.tv_nsec / 1000;
}

static void reply(uint64_t id, int error, void *body, size_t length) {
    struct fuse_out_header header = {sizeof header + length, -error, id};
    struct iovec parts[] = {{&header, sizeof header}, {body, length}};
    if (writev(device, parts, 2) < 0 && errno != ENOENT) err(1, "reply");
}

static void work(int64_t us) {
    counters->busy_us += us;
    if (!counters->slowdown) return;
    int64_t now = now_us();
    if (free_at_us < now - CATCH_UP_US) free_at_us = now;
    free_at_us += us * counters->slowdown;
    if (free_at_us > now) usleep(free_at_us - now);
}

static struct fuse_attr attributes(uint64_t inode) {
    uint32_t mode = inode == FUSE_ROOT_ID ? S_IFDIR | 0700 : S_IFREG | 0600;
    return (struct fuse_attr){.ino = inode, .size = DISK_BYTES, .mode = mode, .nlink = 1};
}

// Answers or queues one request. Returns false if none is waiting.
static bool accept_request(void) {
    static _Alignas(uint64_t) char request[MIB + 8192];
    if (read(device, request, sizeof request) < 0) {
        if (errno == ENODEV) _exit(0);
        return false;
    }
    struct fuse_in_header *in = (void *)request;
    // A read has its offset and size in the same places.
    struct fuse_write_in *io = (void *)(in + 1);
    switch (in->opcode) {
    case FUSE_INIT: {
        struct fuse_init_out out = {
            .major = 7,
            .minor = 31,
            .flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_ASYNC_DIO | FUSE_MAX_PAGES,
            .max_background = 64,
            .congestion_threshold = 64,
            .max_write = MIB,
            .time_gran = 1,
            .max_pages = 256,
        };
        reply(in->unique, 0, &out, sizeof out);
        break;
    }
    case FUSE_LOOKUP: {
        struct fuse_entry_out out = {
            .nodeid = DISK_INODE, .entry_valid = VALID_S, .attr_valid = VALID_S, .attr = attributes(DISK_INODE)};
        reply(in->unique, 0, &out, sizeof out);
        break;
    }
    case FUSE_GETATTR:
    case FUSE_SETATTR: {
        struct fuse_attr_out out = {.attr_valid = VALID_S, .attr = attributes(in->nodeid)};
        reply(in->unique, 0, &out, sizeof out);
        break;
    }
    case FUSE_OPEN:
        reply(in->unique, 0, &(struct fuse_open_out){0}, sizeof(struct fuse_open_out));
        break;
    case FUSE_READ:
        counters->read_bytes += io->size;
        jobs[job_count++] = (struct job){in->unique, io->offset, io->size, false};
        break;
    case FUSE_WRITE:
        counters->writes++;
        cached_bytes += io->size;
        memcpy(memory + io->offset, io + 1, io->size);
        jobs[job_count++] = (struct job){0, io->offset, io->size, true};
        reply(in->unique, 0, &(struct fuse_write_out){.size = io->size}, sizeof(struct fuse_write_out));
        break;
    case FUSE_FSYNC:
        flush_id = in->unique;
        break;
    case FUSE_FLUSH:
    case FUSE_RELEASE:
        reply(in->unique, 0, NULL, 0);
        break;
    case FUSE_FORGET:
    case FUSE_BATCH_FORGET:
    case FUSE_INTERRUPT:
        break;
    default:
        reply(in->unique, ENOSYS, NULL, 0);
    }
    return true;
}

static bool is_buffered(const struct job *job) {
    return !job->is_write && job->at >= run_start && job->at >= head - READ_BUFFER_BYTES && job->at < head;
}

// Positions behind the head wrap around, so they come last.
static uint64_t distance(const struct job *job) { return is_buffered(job) ? 0 : (uint64_t)(job->at - head); }

static void serve_nearest(void) {
    int best = 0;
    for (int at = 1; at < job_count; at++)
        if (distance(&jobs[at]) < distance(&jobs[best])) best = at;
    struct job job = jobs[best];
    jobs[best] = jobs[--job_count];
    if (distance(&job) > SEEK_US * BYTES_PER_US) {
        head = run_start = job.at;
        work(SEEK_US);
    }
    int64_t end = job.at + job.length;
    if (end > head) {
        work((end - head) / BYTES_PER_US);
        head = end;
    }
    if (job.is_write) {
        cached_bytes -= job.length;
        run_start = head;
    } else {
        reply(job.id, 0, memory + job.at, job.length);
    }
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: hard_disk DIR COUNTERS");
    int file = open(argv[2], O_RDWR | O_CREAT, 0600);
    if (file < 0 || ftruncate(file, sizeof *counters)) err(1, "create %s", argv[2]);
    counters = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    memory = mmap(NULL, DISK_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (counters == MAP_FAILED || memory == MAP_FAILED) err(1, "map memory");
    madvise(memory, DISK_BYTES, MADV_HUGEPAGE);
    device = open("/dev/fuse", O_RDWR | O_NONBLOCK);
    char options[99];
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other", device);
    if (device < 0 || mount("disk", argv[1], "fuse", 0, options)) err(1, "mount %s", argv[1]);
    for (;;) {
        while (!flush_id && cached_bytes < WRITE_CACHE_BYTES && job_count < JOBS_MAX && accept_request()) {}
        if (flush_id && !cached_bytes) {
            reply(flush_id, 0, NULL, 0);
            flush_id = 0;
        } else if (job_count) {
            serve_nearest();
        } else {
            poll(&(struct pollfd){.fd = device, .events = POLLIN}, 1, -1);
        }
    }
}
