/* Loads a Redis server from many connections, each with one request at a time, and prints a JSON object.

       redis_load PORT CONNECTIONS SECONDS REPLICAS COMMAND ...

   In the command, __rand__ is replaced by a random number with 12 digits, as redis-benchmark does. With REPLICAS above 0,
   each command is followed by WAIT, and counts when this number of replicas has confirmed it. redis-benchmark cannot do that.
   bench/commands/redis_gateway.py compiles and runs this. */

#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#define KEYS 100000
#define STEP_US 100
#define STEPS 100000 /* latencies up to ten seconds */

struct connection {
    int fd;
    int lines;       /* of the replies that are still missing */
    char line[2];    /* the beginning of the line that is being read */
    int line_size;
    double sent_at;
};

static unsigned counts[STEPS]; /* of requests, by latency */
static char request[65536];
static int request_size;
static int numbers[64], number_count; /* where random numbers stand in the request */

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static void add(const char *word) {
    const char *place = strstr(word, "__rand__");
    int size = strlen(word) + (place ? 4 : 0);
    if (request_size + size + 32 > (int)sizeof request || number_count == 64) exit(2);
    request_size += sprintf(request + request_size, "$%d\r\n", size);
    if (place) {
        memcpy(request + request_size, word, place - word);
        numbers[number_count++] = request_size + (place - word);
        strcpy(request + request_size + (place - word) + 12, place + 8);
    } else {
        strcpy(request + request_size, word);
    }
    request_size += size;
    request_size += sprintf(request + request_size, "\r\n");
}

static void send_next(struct connection *c, int commands) {
    char digits[13];
    for (int i = 0; i < number_count; i++) {
        sprintf(digits, "%012d", rand() % KEYS);
        memcpy(request + numbers[i], digits, 12);
    }
    c->lines = commands;
    c->sent_at = now();
    if (write(c->fd, request, request_size) != request_size) fail("write");
}

/* Count the lines of the replies. A string has one more line, which follows its length. */
static void take(struct connection *c, const char *reply, int size) {
    for (int at = 0; at < size; at++) {
        if (c->line_size < 2) c->line[c->line_size++] = reply[at];
        if (reply[at] != '\n') continue;
        if (c->line[0] == '-') {
            fprintf(stderr, "the server refused the command: %.*s", size, reply);
            exit(1);
        }
        if (c->line[0] != '$' || c->line[1] == '-') c->lines--;
        c->line_size = 0;
    }
}

int main(int argc, char **argv) {
    if (argc < 6) return 2;
    int count = atoi(argv[2]), replicas = atoi(argv[4]), poll = epoll_create1(0), one = 1;
    request_size = sprintf(request, "*%d\r\n", argc - 5);
    for (int i = 5; i < argc; i++) add(argv[i]);
    if (replicas) {
        request_size += sprintf(request + request_size, "*3\r\n");
        add("WAIT");
        add(argv[4]);
        add("0");
    }
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    struct connection *all = calloc(count, sizeof *all);
    struct epoll_event events[256];
    for (int i = 0; i < count; i++) {
        struct connection *c = &all[i];
        c->fd = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(c->fd, (struct sockaddr *)&address, sizeof address)) fail("connect");
        setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
        struct epoll_event event = {.events = EPOLLIN, .data.ptr = c};
        epoll_ctl(poll, EPOLL_CTL_ADD, c->fd, &event);
        send_next(c, replicas ? 2 : 1);
    }
    double start = now(), end = start + atof(argv[3]), time = start;
    unsigned long done = 0;
    while ((time = now()) < end) {
        int ready = epoll_wait(poll, events, 256, 1000);
        for (int i = 0; i < ready; i++) {
            struct connection *c = events[i].data.ptr;
            char reply[4096];
            int size = read(c->fd, reply, sizeof reply);
            if (size <= 0) fail("read");
            take(c, reply, size);
            if (c->lines > 0) continue;
            long step = (now() - c->sent_at) * 1e6 / STEP_US;
            counts[step < STEPS ? step : STEPS - 1]++;
            done++;
            send_next(c, replicas ? 2 : 1);
        }
    }
    double shares[] = {0.5, 0.99}, found_ms[2] = {0};
    for (int i = 0; i < 2; i++) {
        unsigned long passed = 0;
        for (int at = 0; at < STEPS && passed < shares[i] * done; at++) {
            passed += counts[at];
            found_ms[i] = (at + 1) * STEP_US / 1000.0;
        }
    }
    printf("{\"per_second\": %.0f, \"p50_ms\": %.1f, \"p99_ms\": %.1f}\n", done / (time - start), found_ms[0], found_ms[1]);
}
