// Shows the rig that this guest is executing, by one byte every 20 ms; see ../../pulses.py.
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

int main(void) {
    int port = open("/dev/rig", O_WRONLY);
    while (port >= 0 && write(port, ".", 1) == 1) {
        usleep(20000);
    }
    perror("pulse: cannot write to the port");
    return 1;
}
