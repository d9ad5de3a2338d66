// requests ADDRESS PORT MICROSECONDS: sends one request after another, with that pause and without any retry.
// Keeps the numbers of successful and of lost requests at the start of its standard output, which must be a file.
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **arguments) {
    if (count != 4) {
        return 2;
    }
    struct sockaddr_in server = {AF_INET, htons(atoi(arguments[2])), {inet_addr(arguments[1])}};
    for (long sent = 1, lost = 0;; sent++) {
        char text[256] = {0};
        int connection = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(connection, (struct sockaddr *)&server, sizeof server) || send(connection, "\n", 1, MSG_NOSIGNAL) < 0 ||
            read(connection, text, sizeof text - 1) < 0 || !strstr(text, " answers")) {
            perror("lost a request");
            lost++;
        }
        close(connection);
        if (pwrite(STDOUT_FILENO, text, sprintf(text, "%10ld %10ld\n", sent - lost, lost), 0) < 0) {
            return 1;
        }
        usleep(atoi(arguments[3]));
    }
}
