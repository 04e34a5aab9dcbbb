// Preloaded into a lab's machines: slows fdatasync while the file SLOW_DIR/MACHINE exists.
// Each slow call adds a byte to that file, so that the test knows that the fault has hit.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    const char *machine = getenv("SKIFF_LAB_MACHINE");
    if (machine) {
        char path[4096];
        snprintf(path, sizeof path, "%s/%s", SLOW_DIR, machine);
        int flag = open(path, O_WRONLY | O_APPEND | O_CLOEXEC);
        if (flag >= 0) {
            if (write(flag, ".", 1) == 1) usleep(1500000);
            close(flag);
        }
    }
    return syscall(SYS_fdatasync, fd);
}
