// Makes the disk of one process behave like a cloud's network volume that is much larger than the machine's memory.
//
//	cc -O2 -shared -fPIC -o volume.so volume.c        LD_PRELOAD=$PWD/volume.so holdfast ...
//
// It is a model. All requests share one queue with the baseline of AWS's gp3: 3,000 a second and 125 MiB/s. A read then takes
// 1 ms and a sync 2 ms. The page cache has the tables of the last 20 s, and 16 MiB of the others. Only tables are ever cold.
// While the file that VOLUME_SLOW_FILE names exists, the volume is degraded: a sync takes 1 s.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL
#define REQUEST_NS (SECOND / 3000)
#define BYTES_PER_S (125LL << 20)
#define READ_NS 1000000
#define SYNC_NS 2000000
#define WARM_S 20
#define PAGE 4096
#define CACHED_PAGES 4096

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int64_t free_at;
static uint64_t cached[CACHED_PAGES];

// Occupies the queue for the bytes, at least for `least_ns`, and returns `latency_ns` after its turn has come.
static void request(int64_t bytes, int64_t least_ns, int64_t latency_ns) {
  struct timespec at;
  clock_gettime(CLOCK_MONOTONIC, &at);
  int64_t now = at.tv_sec * SECOND + at.tv_nsec, busy = bytes * SECOND / BYTES_PER_S;
  pthread_mutex_lock(&lock);
  int64_t turn = free_at > now ? free_at : now;
  free_at = turn + (busy > least_ns ? busy : least_ns);
  pthread_mutex_unlock(&lock);
  at = (struct timespec){(turn + latency_ns) / SECOND, (turn + latency_ns) % SECOND};
  while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &at, NULL)) {}
}

static bool is_table(int fd) {
  char link[32], path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  return readlink(link, path, sizeof path - 1) > 0 && (strstr(path, ".sst") || strstr(path, ".blob"));
}

static void load(int fd, off_t offset, size_t count) {
  struct stat file;
  if (fstat(fd, &file) || !S_ISREG(file.st_mode) || time(NULL) - file.st_mtime < WARM_S || !is_table(fd)) return;
  int64_t missing = 0;
  pthread_mutex_lock(&lock);
  for (off_t page = offset / PAGE; page * PAGE < offset + (off_t)count && page * PAGE < file.st_size; page++) {
    uint64_t name = ((file.st_ino * 0x9e3779b97f4a7c15ULL) >> 8) + file.st_mtime + page;
    missing += cached[name % CACHED_PAGES] != name;
    cached[name % CACHED_PAGES] = name;
  }
  pthread_mutex_unlock(&lock);
  if (missing) request(missing * PAGE, REQUEST_NS, READ_NS);
}

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
  load(fd, offset, count);
  return syscall(SYS_pread64, fd, buffer, count, offset);
}
ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) { return pread(fd, buffer, count, offset); }

ssize_t readahead(int fd, off64_t offset, size_t count) {
  load(fd, offset, count);
  return syscall(SYS_readahead, fd, offset, count);
}

ssize_t read(int fd, void *buffer, size_t count) {
  if (count >= PAGE) load(fd, lseek(fd, 0, SEEK_CUR), count);
  return syscall(SYS_read, fd, buffer, count);
}

ssize_t write(int fd, const void *buffer, size_t count) {
  if (count >= PAGE && is_table(fd)) request(count, 0, 0);
  return syscall(SYS_write, fd, buffer, count);
}

static void wait_for_sync(void) {
  const char *slow = getenv("VOLUME_SLOW_FILE");
  request(0, REQUEST_NS, slow && !access(slow, F_OK) ? SECOND : SYNC_NS);
}

int fdatasync(int fd) {
  wait_for_sync();
  return syscall(SYS_fdatasync, fd);
}

int fsync(int fd) {
  wait_for_sync();
  return syscall(SYS_fsync, fd);
}
