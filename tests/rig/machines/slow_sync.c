/* Preloaded into a service, delays each fsync and fdatasync by the milliseconds in /etc/sync-ms. */
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void) {
  FILE *setting = fopen("/etc/sync-ms", "re");
  unsigned milliseconds;
  if (!setting) return;
  if (fscanf(setting, "%u", &milliseconds) == 1) usleep(milliseconds * 1000);
  fclose(setting);
}

int fsync(int fd) {
  delay();
  return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
  delay();
  return syscall(SYS_fdatasync, fd);
}
