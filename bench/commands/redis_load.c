/* A closed-loop Redis load generator without pipelining. Prints the throughput and latency as JSON.

       redis_load PORT CONNECTIONS SECONDS REPLICAS COMMAND ...

   __rand__ in the command is replaced by a random 12-digit number, as in redis-benchmark. If REPLICAS is positive,
   each command is followed by WAIT, which redis-benchmark does not support.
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
#define BUCKET_US 100
#define BUCKETS 100000 /* latencies up to ten seconds */

struct connection {
    int fd;
    int replies;     /* still expected */
    char line[2];    /* the start of the current line */
    int line_size;
    double sent_at;
};

static unsigned histogram[BUCKETS]; /* requests by latency */
static char request[65536];
static int request_size;
static int rand_offsets[64], rand_count; /* positions of __rand__ in the request */

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static void add_argument(const char *word) {
    const char *marker = strstr(word, "__rand__");
    int size = strlen(word) + (marker ? 4 : 0);
    if (request_size + size + 32 > (int)sizeof request || rand_count == 64) exit(2);
    request_size += sprintf(request + request_size, "$%d\r\n", size);
    if (marker) {
        memcpy(request + request_size, word, marker - word);
        rand_offsets[rand_count++] = request_size + (marker - word);
        strcpy(request + request_size + (marker - word) + 12, marker + 8);
    } else {
        strcpy(request + request_size, word);
    }
    request_size += size;
    request_size += sprintf(request + request_size, "\r\n");
}

static void send_next(struct connection *c, int commands) {
    char digits[13];
    for (int i = 0; i < rand_count; i++) {
        sprintf(digits, "%012d", rand() % KEYS);
        memcpy(request + rand_offsets[i], digits, 12);
    }
    c->replies = commands;
    c->sent_at = now();
    if (write(c->fd, request, request_size) != request_size) fail("write");
}

/* Count completed replies. A bulk string takes two lines, the first of which is its length. */
static void parse_replies(struct connection *c, const char *reply, int size) {
    for (int pos = 0; pos < size; pos++) {
        if (c->line_size < 2) c->line[c->line_size++] = reply[pos];
        if (reply[pos] != '\n') continue;
        if (c->line[0] == '-') {
            fprintf(stderr, "the server rejected the command: %.*s", size, reply);
            exit(1);
        }
        if (c->line[0] != '$' || c->line[1] == '-') c->replies--;
        c->line_size = 0;
    }
}

int main(int argc, char **argv) {
    if (argc < 6) return 2;
    int count = atoi(argv[2]), replicas = atoi(argv[4]), poll = epoll_create1(0), one = 1;
    request_size = sprintf(request, "*%d\r\n", argc - 5);
    for (int i = 5; i < argc; i++) add_argument(argv[i]);
    if (replicas) {
        request_size += sprintf(request + request_size, "*3\r\n");
        add_argument("WAIT");
        add_argument(argv[4]);
        add_argument("0");
    }
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    struct connection *connections = calloc(count, sizeof *connections);
    struct epoll_event events[256];
    for (int i = 0; i < count; i++) {
        struct connection *c = &connections[i];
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
            parse_replies(c, reply, size);
            if (c->replies > 0) continue;
            long bucket = (now() - c->sent_at) * 1e6 / BUCKET_US;
            histogram[bucket < BUCKETS ? bucket : BUCKETS - 1]++;
            done++;
            send_next(c, replicas ? 2 : 1);
        }
    }
    double quantiles[] = {0.5, 0.99}, latency_ms[2] = {0};
    for (int i = 0; i < 2; i++) {
        unsigned long cumulative = 0;
        for (int pos = 0; pos < BUCKETS && cumulative < quantiles[i] * done; pos++) {
            cumulative += histogram[pos];
            latency_ms[i] = (pos + 1) * BUCKET_US / 1000.0;
        }
    }
    printf("{\"per_second\": %.0f, \"p50_ms\": %.1f, \"p99_ms\": %.1f}\n",
           done / (time - start), latency_ms[0], latency_ms[1]);
}
