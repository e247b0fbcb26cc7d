// A closed-loop load generator for all protocols of the comparison, so that no system is limited by its client library.
// load.py opens the connections and encodes a request, into which this file inserts keys, values and operation IDs.
#define _GNU_SOURCE
#include <endian.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

constexpr long KEY_BYTES = 12;
constexpr long BUFFER_BYTES = 1 << 16;
constexpr int MAX_EVENTS = 256;
constexpr int TIMEOUT_MS = 10'000;
// Each value starts with this byte and its key, which lets a get check its reply.
constexpr char VALUE_MARK = '#';

// load.py has the same definitions of Protocol, Keys and Job.
typedef enum : long { BINARY, RESP, HTTP, POSTGRES } Protocol;

typedef struct {
    const char *bytes;
    long count, used;
} Keys;

typedef struct {
    Protocol protocol;
    long connections;
    const int *sockets;
    // Connection `i` takes its keys from `keys[i % key_lists]`.
    long key_lists;
    Keys *keys;
    // If set, each key is used once, and the run ends early if there are none left. Otherwise keys are drawn at random.
    long is_sequential;
    const char *request;
    long request_bytes, replies;
    // Offsets into the request, or -1. A request without a value is a get.
    long key_at, value_at, operation_at;
    long value_bytes;
    // Random bytes, of which each value is a slice.
    const char *pool;
    long pool_bytes;
    // The duration of the run, which is replaced by the time that it took.
    double seconds;
    long done;
    char error[256];
} Job;

typedef struct {
    char input[BUFFER_BYTES];
    long filled, parsed, awaited;
    const char *key;
    uint64_t operation_number;
} Connection;

typedef struct {
    // 0 if the header is incomplete.
    long bytes;
    // The number of replies that it completes, which is negative for the header of an array.
    long replies;
    bool is_error;
} Message;

static double now(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static uint32_t read_u32(const char *at) {
    uint32_t number;
    memcpy(&number, at, sizeof number);
    return number;
}

// Records the first error of a run, followed by the printable part of `data`.
static void fail(Job *job, const char *reason, const char *data, long bytes) {
    if (job->error[0]) return;
    size_t length = snprintf(job->error, sizeof job->error, "%s", reason);
    for (long i = 0; i < bytes && length < sizeof job->error - 1; i++) {
        job->error[length++] = data[i] >= ' ' && data[i] <= '~' ? data[i] : '.';
    }
}

// Parses the header of the message at the start of `input`.
static Message parse(Protocol protocol, const char *input, long bytes) {
    switch (protocol) {
    case BINARY:
        if (bytes < 13) break;
        return (Message){4 + le32toh(read_u32(input)), 1, input[12] == '\xff'};
    case RESP: {
        const char *end = memchr(input, '\n', bytes);
        if (!end) break;
        long line = end + 1 - input;
        long number = atol(input + 1);
        if (input[0] == '*') return (Message){line, 1 - number, number < 0};
        if (input[0] == '$' && number >= 0) return (Message){line + number + 2, 1, false};
        return (Message){line, 1, input[0] == '-' || input[0] == '$'};
    }
    case HTTP: {
        const char *end = memmem(input, bytes, "\r\n\r\n", 4);
        if (!end) break;
        // This matches Content-Length in both upper and lower case.
        const char *length = memmem(input, end - input, "ength: ", 7);
        return (Message){end + 4 - input + (length ? atol(length + 7) : 0), 1, input[9] != '2'};
    }
    case POSTGRES:
        if (bytes < 5) break;
        return (Message){1 + be32toh(read_u32(input + 1)), input[0] == 'Z', input[0] == 'E'};
    }
    return (Message){};
}

// Sends the next request of a connection. Returns false if it has no keys left, or if the write fails.
static bool send_request(Job *job, Connection *connection, long index) {
    Keys *keys = &job->keys[index % job->key_lists];
    if (job->is_sequential && keys->used == keys->count) return false;
    connection->key = keys->bytes + KEY_BYTES * (job->is_sequential ? keys->used++ : random() % keys->count);

    char request[job->request_bytes];
    memcpy(request, job->request, sizeof request);
    memcpy(request + job->key_at, connection->key, KEY_BYTES);
    if (job->value_at >= 0) {
        char *value = request + job->value_at;
        memcpy(value, job->pool + random() % (job->pool_bytes - job->value_bytes), job->value_bytes);
        value[0] = VALUE_MARK;
        memcpy(value + 1, connection->key, KEY_BYTES);
    }
    if (job->operation_at >= 0) {
        // An operation ID consists of the writer's ID and an increasing timestamp in microseconds.
        uint64_t micros = now(CLOCK_REALTIME) * 1e6;
        uint64_t next = connection->operation_number + 1;
        connection->operation_number = micros > next ? micros : next;
        uint64_t id[] = {htole64(job->sockets[index]), htole64(connection->operation_number)};
        memcpy(request + job->operation_at, id, sizeof id);
    }

    connection->filled = 0;
    connection->parsed = 0;
    connection->awaited = job->replies;
    if (write(job->sockets[index], request, sizeof request) == job->request_bytes) return true;
    fail(job, "a request could not be sent", nullptr, 0);
    return false;
}

// Reads from a connection, and checks its replies. Returns true if they are complete.
static bool receive(Job *job, Connection *connection, long index) {
    char *input = connection->input;
    long received = read(job->sockets[index], input + connection->filled, BUFFER_BYTES - connection->filled);
    if (received <= 0) {
        fail(job, "a connection was closed", nullptr, 0);
        return false;
    }
    connection->filled += received;
    while (connection->awaited > 0) {
        long unparsed = connection->filled - connection->parsed;
        Message message = parse(job->protocol, input + connection->parsed, unparsed);
        if (message.bytes == 0 || message.bytes > unparsed) return false;
        if (message.is_error) fail(job, "a request failed: ", input + connection->parsed, message.bytes);
        connection->parsed += message.bytes;
        connection->awaited -= message.replies;
    }
    if (job->value_at < 0) {
        char start[1 + KEY_BYTES] = {VALUE_MARK};
        memcpy(start + 1, connection->key, KEY_BYTES);
        const char *value = memmem(input, connection->filled, start, sizeof start);
        if (!value || input + connection->filled - value < job->value_bytes) {
            fail(job, "a get did not return its key's value: ", input, connection->filled);
        }
    }
    return true;
}

// Keeps one request in flight on each connection, until the time is up or a request fails.
void run(Job *job) {
    Connection *connections = calloc(job->connections, sizeof *connections);
    int poll = epoll_create1(0);
    if (!connections || poll < 0) fail(job, "the generator is out of memory or file descriptors", nullptr, 0);

    double started_at = now(CLOCK_MONOTONIC);
    long in_flight = 0;
    for (long i = 0; i < job->connections && !job->error[0]; i++) {
        epoll_ctl(poll, EPOLL_CTL_ADD, job->sockets[i], &(struct epoll_event){EPOLLIN, {.u64 = i}});
        in_flight += send_request(job, &connections[i], i);
    }
    while (in_flight > 0 && !job->error[0]) {
        struct epoll_event events[MAX_EVENTS];
        int count = epoll_wait(poll, events, MAX_EVENTS, TIMEOUT_MS);
        if (count == 0) fail(job, "a request timed out", nullptr, 0);
        bool is_over = now(CLOCK_MONOTONIC) > started_at + job->seconds;
        for (int i = 0; i < count; i++) {
            long index = events[i].data.u64;
            if (!receive(job, &connections[index], index)) continue;
            job->done++;
            if (is_over || !send_request(job, &connections[index], index)) in_flight--;
        }
    }
    job->seconds = now(CLOCK_MONOTONIC) - started_at;
    free(connections);
    close(poll);
}
