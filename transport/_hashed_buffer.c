/* A buffer being filled, and the XXH3-64 of what is in it, without the interpreter's lock.

   What transport/hashed_buffer.py does in Python, byte for byte: that file has the contract, and stands in where this one was
   not compiled. Here, bytes are hashed in the same pass that brings them, so that they come from memory once: a socket's
   while they are in the cache, and those of another mapping on their way through the registers.

   XXH3 (long inputs, seed 0, default secret; github.com/Cyan4973/xxHash, doc/xxhash_spec.md): the input is taken in
   stripes of 64 bytes into 8 accumulators; 16 stripes make a block, after which the accumulators are scrambled; the
   last 64 bytes are taken once more at the end. Since the buffer stays where it is, no copy of its last bytes is kept:
   blocks are hashed as they fill up, and the rest when all is there. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <poll.h>
#include <stdint.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

#define STRIPE 64
#define BLOCK 1024
#define PAGE 4096
#define SHORT 240       /* up to this size XXH3 is another function: xxhash itself does it */
#define STEP (256 << 10) /* received at a time: still in the cache when it is hashed */
#define PATIENCE_NS 20000 /* more is waited for so long without sleep, once some has come: to be woken takes longer */
#define LOOK (2 << 20) /* while bytes keep coming, the reasons to return are looked at after so many */
#define FEW (16 << 10) /* copied with the lock held: to take it again takes longer */
#define GATHER (512 << 10) /* a wait ends when so much is there: each one costs the sender as much time */

static const uint64_t PRIME32_1 = 0x9E3779B1, PRIME32_2 = 0x85EBCA77, PRIME32_3 = 0xC2B2AE3D;
static const uint64_t PRIME64_1 = 0x9E3779B185EBCA87, PRIME64_2 = 0xC2B2AE3D27D4EB4F, PRIME64_3 = 0x165667B19E3779F9,
                      PRIME64_4 = 0x85EBCA77C2B2AE63, PRIME64_5 = 0x27D4EB2F165667C5;

static const uint8_t SECRET[192] __attribute__((aligned(64))) = {
    0xb8, 0xfe, 0x6c, 0x39, 0x23, 0xa4, 0x4b, 0xbe, 0x7c, 0x01, 0x81, 0x2c, 0xf7, 0x21, 0xad, 0x1c, 0xde, 0xd4, 0x6d,
    0xe9, 0x83, 0x90, 0x97, 0xdb, 0x72, 0x40, 0xa4, 0xa4, 0xb7, 0xb3, 0x67, 0x1f, 0xcb, 0x79, 0xe6, 0x4e, 0xcc, 0xc0,
    0xe5, 0x78, 0x82, 0x5a, 0xd0, 0x7d, 0xcc, 0xff, 0x72, 0x21, 0xb8, 0x08, 0x46, 0x74, 0xf7, 0x43, 0x24, 0x8e, 0xe0,
    0x35, 0x90, 0xe6, 0x81, 0x3a, 0x26, 0x4c, 0x3c, 0x28, 0x52, 0xbb, 0x91, 0xc3, 0x00, 0xcb, 0x88, 0xd0, 0x65, 0x8b,
    0x1b, 0x53, 0x2e, 0xa3, 0x71, 0x64, 0x48, 0x97, 0xa2, 0x0d, 0xf9, 0x4e, 0x38, 0x19, 0xef, 0x46, 0xa9, 0xde, 0xac,
    0xd8, 0xa8, 0xfa, 0x76, 0x3f, 0xe3, 0x9c, 0x34, 0x3f, 0xf9, 0xdc, 0xbb, 0xc7, 0xc7, 0x0b, 0x4f, 0x1d, 0x8a, 0x51,
    0xe0, 0x4b, 0xcd, 0xb4, 0x59, 0x31, 0xc8, 0x9f, 0x7e, 0xc9, 0xd9, 0x78, 0x73, 0x64, 0xea, 0xc5, 0xac, 0x83, 0x34,
    0xd3, 0xeb, 0xc3, 0xc5, 0x81, 0xa0, 0xff, 0xfa, 0x13, 0x63, 0xeb, 0x17, 0x0d, 0xdd, 0x51, 0xb7, 0xf0, 0xda, 0x49,
    0xd3, 0x16, 0x55, 0x26, 0x29, 0xd4, 0x68, 0x9e, 0x2b, 0x16, 0xbe, 0x58, 0x7d, 0x47, 0xa1, 0xfc, 0x8f, 0xf8, 0xb8,
    0xd1, 0x7a, 0xd0, 0x31, 0xce, 0x45, 0xcb, 0x3a, 0x8f, 0x95, 0x16, 0x04, 0x28, 0xaf, 0xd7, 0xfb, 0xca, 0xbb, 0x4b,
    0x40, 0x7e,
};

typedef struct {
    PyObject_HEAD
    Py_buffer view;
    size_t filled; /* bytes that are there */
    size_t hashed; /* bytes of whole blocks that were taken in */
    uint64_t acc[8];
    int busy; /* a thread is at it, without the lock */
} HashedBuffer;

static PyObject *short_digest; /* xxhash.xxh3_64_intdigest */

static inline uint64_t read64(const uint8_t *at)
{
    uint64_t value;
    memcpy(&value, at, 8); /* XXH3 is little-endian, and so is every machine that this runs on: see the module's init */
    return value;
}

static void stripe(uint64_t *acc, const uint8_t *in, const uint8_t *secret)
{
    for (int i = 0; i < 8; i++) {
        uint64_t value = read64(in + 8 * i), key = value ^ read64(secret + 8 * i);
        acc[i ^ 1] += value;
        acc[i] += (key & 0xFFFFFFFF) * (key >> 32);
    }
}

static void scramble(uint64_t *acc)
{
    for (int i = 0; i < 8; i++)
        acc[i] = (acc[i] ^ (acc[i] >> 47) ^ read64(SECRET + sizeof SECRET - STRIPE + 8 * i)) * PRIME32_1;
}

/* Take whole blocks in. With `out` they are written there as well, past the cache. */
typedef void Blocks(uint64_t *acc, const uint8_t *in, size_t blocks, uint8_t *out);

static void blocks_plain(uint64_t *acc, const uint8_t *in, size_t blocks, uint8_t *out)
{
    for (; blocks; blocks--, in += BLOCK) {
        const uint8_t *here = in;
        if (out) {
            here = memcpy(out, in, BLOCK); /* what was written counts: the other memory may change meanwhile */
            out += BLOCK;
        }
        for (int s = 0; s < BLOCK / STRIPE; s++)
            stripe(acc, here + STRIPE * s, SECRET + 8 * s);
        scramble(acc);
    }
}

#if defined(__x86_64__)
__attribute__((target("avx2"))) static void blocks_avx2(uint64_t *acc, const uint8_t *in, size_t blocks, uint8_t *out)
{
    __m256i low = _mm256_loadu_si256((__m256i *)acc), high = _mm256_loadu_si256((__m256i *)(acc + 4));
    const __m256i prime = _mm256_set1_epi32((int)PRIME32_1);
    for (; blocks; blocks--) {
        for (int s = 0; s < BLOCK / STRIPE; s++, in += STRIPE) {
            const __m256i *secret = (const __m256i *)(SECRET + 8 * s);
            _mm_prefetch((const char *)in + PAGE, _MM_HINT_T1); /* the CPU's own prefetch stops at each page's end */
            __m256i one = _mm256_loadu_si256((const __m256i *)in), two = _mm256_loadu_si256((const __m256i *)(in + 32));
            if (out) {
                _mm256_stream_si256((__m256i *)out, one);
                _mm256_stream_si256((__m256i *)(out + 32), two);
                out += STRIPE;
            }
            __m256i key = _mm256_xor_si256(one, _mm256_loadu_si256(secret));
            low = _mm256_add_epi64(low, _mm256_shuffle_epi32(one, _MM_SHUFFLE(1, 0, 3, 2)));
            low = _mm256_add_epi64(low, _mm256_mul_epu32(key, _mm256_srli_epi64(key, 32)));
            key = _mm256_xor_si256(two, _mm256_loadu_si256(secret + 1));
            high = _mm256_add_epi64(high, _mm256_shuffle_epi32(two, _MM_SHUFFLE(1, 0, 3, 2)));
            high = _mm256_add_epi64(high, _mm256_mul_epu32(key, _mm256_srli_epi64(key, 32)));
        }
        const __m256i *secret = (const __m256i *)(SECRET + sizeof SECRET - STRIPE);
        __m256i *both[2] = {&low, &high};
        for (int half = 0; half < 2; half++) {
            __m256i value = _mm256_xor_si256(*both[half], _mm256_srli_epi64(*both[half], 47));
            value = _mm256_xor_si256(value, _mm256_loadu_si256(secret + half));
            __m256i upper = _mm256_mul_epu32(_mm256_srli_epi64(value, 32), prime);
            *both[half] = _mm256_add_epi64(_mm256_mul_epu32(value, prime), _mm256_slli_epi64(upper, 32));
        }
    }
    _mm256_storeu_si256((__m256i *)acc, low);
    _mm256_storeu_si256((__m256i *)(acc + 4), high);
    if (out)
        _mm_sfence(); /* what was written past the cache is there for others before anybody is told */
}
#endif

static Blocks *take_blocks = blocks_plain;

/* The blocks before the last one: the last block is never scrambled, full or not. */
static size_t before_last(const HashedBuffer *self)
{
    return (size_t)(self->view.len - 1) / BLOCK * BLOCK;
}

static void hash_filled(HashedBuffer *self)
{
    size_t ends = self->filled < before_last(self) ? self->filled / BLOCK * BLOCK : before_last(self);
    if (self->view.len > SHORT && ends > self->hashed) {
        take_blocks(self->acc, (uint8_t *)self->view.buf + self->hashed, (ends - self->hashed) / BLOCK, NULL);
        self->hashed = ends;
    }
}

static void copy_in(HashedBuffer *self, const uint8_t *from, size_t size, int past_cache)
{
    uint8_t *to = (uint8_t *)self->view.buf + self->filled;
    if (past_cache && self->view.len > SHORT && self->hashed == self->filled && ((uintptr_t)to & 31) == 0) {
        size_t left = before_last(self) - self->hashed, blocks = (size < left ? size : left) / BLOCK;
        take_blocks(self->acc, from, blocks, to);
        self->hashed += blocks * BLOCK;
        self->filled += blocks * BLOCK;
        from += blocks * BLOCK;
        to += blocks * BLOCK;
        size -= blocks * BLOCK;
    }
    memcpy(to, from, size);
    self->filled += size;
    hash_filled(self);
}

static uint64_t fold(uint64_t a, uint64_t b)
{
    unsigned __int128 product = (unsigned __int128)a * b;
    return (uint64_t)product ^ (uint64_t)(product >> 64);
}

static void start(uint64_t *acc)
{
    const uint64_t first[8] = {PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1};
    memcpy(acc, first, sizeof first);
}

/* Take in the last block, of 1 to BLOCK bytes. If it is shorter than a stripe, bytes before it are read too. */
static void take_last(uint64_t *acc, const uint8_t *in, size_t size)
{
    for (size_t s = 0; s < (size - 1) / STRIPE; s++)
        stripe(acc, in + STRIPE * s, SECRET + 8 * s);
    stripe(acc, in + size - STRIPE, SECRET + sizeof SECRET - STRIPE - 7);
}

static uint64_t merge(const uint64_t *acc, const uint8_t *secret, uint64_t sum)
{
    for (int i = 0; i < 4; i++)
        sum += fold(acc[2 * i] ^ read64(secret + 16 * i), acc[2 * i + 1] ^ read64(secret + 8 + 16 * i));
    sum = (sum ^ (sum >> 37)) * 0x165667919E3779F9;
    return sum ^ (sum >> 32);
}

static uint64_t finish(const HashedBuffer *self)
{
    size_t size = (size_t)self->view.len;
    uint64_t acc[8];
    memcpy(acc, self->acc, sizeof acc);
    take_last(acc, (const uint8_t *)self->view.buf + self->hashed, size - self->hashed);
    return merge(acc, SECRET + 11, size * PRIME64_1);
}

/* --- the type ----------------------------------------------------------------------------------------------------- */
static int hashed_buffer_init(HashedBuffer *self, PyObject *args, PyObject *kwargs)
{
    PyObject *view;
    if (kwargs && PyDict_GET_SIZE(kwargs)) {
        PyErr_SetString(PyExc_TypeError, "HashedBuffer takes no keyword arguments");
        return -1;
    }
    if (self->view.obj) {
        PyErr_SetString(PyExc_ValueError, "it is being filled already");
        return -1;
    }
    if (!PyArg_ParseTuple(args, "O", &view) || PyObject_GetBuffer(view, &self->view, PyBUF_WRITABLE) < 0)
        return -1;
    start(self->acc);
    self->filled = self->hashed = 0;
    return 0;
}

static void hashed_buffer_dealloc(HashedBuffer *self)
{
    PyTypeObject *type = Py_TYPE(self);
    PyBuffer_Release(&self->view);
    type->tp_free(self);
    Py_DECREF(type);
}

/* Whether this thread may go on; each call is of one thread at a time. */
static int begin(HashedBuffer *self, Py_ssize_t size)
{
    if (self->busy || !self->view.obj || size < 0 || (size_t)size > (size_t)self->view.len - self->filled) {
        PyErr_SetString(PyExc_ValueError, "more than there is room for, or from two threads at once");
        return 0;
    }
    return self->busy = 1;
}

static int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static PyObject *hashed_buffer_receive(HashedBuffer *self, PyObject *args)
{
    int fd, error = 0, wake_fd = -1, wait_ms = 0, low = 1;
    Py_ssize_t most;
    size_t before = self->filled;
    if (!PyArg_ParseTuple(args, "in|ii", &fd, &most, &wake_fd, &wait_ms) || !begin(self, most))
        return NULL;
    Py_BEGIN_ALLOW_THREADS;
    size_t ends = before + (size_t)most, looked = before;
    int64_t empty_ns = 0; /* since when nothing has come */
    int64_t until_ns = wait_ms ? now_ns() + wait_ms * 1000000LL : 0;
    while (self->filled < ends) {
        size_t size = ends - self->filled < STEP ? ends - self->filled : STEP;
        ssize_t count = recv(fd, (uint8_t *)self->view.buf + self->filled, size, MSG_DONTWAIT);
        if (count > 0) {
            self->filled += (size_t)count;
            hash_filled(self);
            empty_ns = 0;
            if (wait_ms && self->filled - looked >= LOOK && self->filled < ends) {
                looked = self->filled;
                if (now_ns() >= until_ns || poll(&(struct pollfd){wake_fd, POLLIN, 0}, 1, 0) > 0)
                    break;
            }
            continue;
        }
        error = count ? errno : ECONNRESET;
        if (error == EINTR)
            continue;
        if (error != EAGAIN || (self->filled == before && !until_ns))
            break;
        int64_t now = now_ns();
        if (!empty_ns)
            empty_ns = now;
        if (now - empty_ns < PATIENCE_NS)
            continue;
        if (now >= until_ns)
            break;
        int wanted = ends - self->filled < GATHER ? (int)(ends - self->filled) : GATHER;
        if (wanted != low)
            setsockopt(fd, SOL_SOCKET, SO_RCVLOWAT, &wanted, sizeof wanted), low = wanted;
        struct pollfd both[2] = {{fd, POLLIN, 0}, {wake_fd, POLLIN, 0}};
        if (poll(both, 2, (int)((until_ns - now) / 1000000) + 1) <= 0 || both[1].revents)
            until_ns = 0; /* take what is there, and return */
        empty_ns = 0;
    }
    if (low != 1)
        low = 1, setsockopt(fd, SOL_SOCKET, SO_RCVLOWAT, &low, sizeof low);
    Py_END_ALLOW_THREADS;
    self->busy = 0;
    if (error && self->filled == before) { /* else the next call says so */
        errno = error;
        return PyErr_SetFromErrno(PyExc_OSError);
    }
    return PyLong_FromSize_t(self->filled - before);
}

static PyObject *hashed_buffer_copy(HashedBuffer *self, PyObject *args)
{
    Py_buffer from;
    int past_cache = 0;
    if (!PyArg_ParseTuple(args, "y*|p", &from, &past_cache))
        return NULL;
    if (!begin(self, from.len)) {
        PyBuffer_Release(&from);
        return NULL;
    }
    PyThreadState *released = from.len > FEW ? PyEval_SaveThread() : NULL;
    copy_in(self, from.buf, (size_t)from.len, past_cache);
    if (released)
        PyEval_RestoreThread(released);
    self->busy = 0;
    PyBuffer_Release(&from);
    Py_RETURN_NONE;
}

static PyObject *hashed_buffer_written(HashedBuffer *self, PyObject *args)
{
    Py_ssize_t size;
    if (!PyArg_ParseTuple(args, "n", &size) || !begin(self, size))
        return NULL;
    Py_BEGIN_ALLOW_THREADS;
    self->filled += (size_t)size;
    hash_filled(self);
    Py_END_ALLOW_THREADS;
    self->busy = 0;
    Py_RETURN_NONE;
}

static PyObject *hashed_buffer_digest(HashedBuffer *self, PyObject *Py_UNUSED(none))
{
    if (self->busy || !self->view.obj || self->filled < (size_t)self->view.len) {
        PyErr_SetString(PyExc_ValueError, "not all of it is there");
        return NULL;
    }
    if (self->view.len <= SHORT)
        return PyObject_CallOneArg(short_digest, self->view.obj);
    return PyLong_FromUnsignedLongLong(finish(self));
}

static PyObject *hashed_buffer_close(HashedBuffer *self, PyObject *Py_UNUSED(none))
{
    if (self->busy) {
        PyErr_SetString(PyExc_ValueError, "it is being filled");
        return NULL;
    }
    PyBuffer_Release(&self->view);
    Py_RETURN_NONE;
}

static PyMethodDef hashed_buffer_methods[] = {
    {"receive", (PyCFunction)hashed_buffer_receive, METH_VARARGS, NULL},
    {"copy", (PyCFunction)hashed_buffer_copy, METH_VARARGS, NULL},
    {"written", (PyCFunction)hashed_buffer_written, METH_VARARGS, NULL},
    {"digest", (PyCFunction)hashed_buffer_digest, METH_NOARGS, NULL},
    {"close", (PyCFunction)hashed_buffer_close, METH_NOARGS, NULL},
    {NULL},
};

static PyType_Slot hashed_buffer_slots[] = {
    {Py_tp_doc, "See kvmesh.transport.hashed_buffer.HashedBuffer."},
    {Py_tp_new, PyType_GenericNew},
    {Py_tp_init, hashed_buffer_init},
    {Py_tp_dealloc, hashed_buffer_dealloc},
    {Py_tp_methods, hashed_buffer_methods},
    {0, NULL},
};

static PyType_Spec hashed_buffer_spec = {
    .name = "kvmesh.transport._hashed_buffer.HashedBuffer",
    .basicsize = sizeof(HashedBuffer),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = hashed_buffer_slots,
};

/* --- many chunks with one release of the lock --------------------------------------------------------------------- */
/* checksums(buffers) -> the XXH3-64 of each. See mesh/client/checksums.py. */
static PyObject *checksums(PyObject *Py_UNUSED(module), PyObject *given)
{
    PyObject *buffers = PySequence_Tuple(given), *results = NULL;
    if (!buffers)
        return NULL;

    Py_ssize_t count = PyTuple_GET_SIZE(buffers), held = 0;
    size_t total = 0;
    HashedBuffer *all = PyMem_Calloc((size_t)count, sizeof *all);
    if (!all) {
        PyErr_NoMemory();
        goto end;
    }
    for (; held < count; held++) {
        if (PyObject_GetBuffer(PyTuple_GET_ITEM(buffers, held), &all[held].view, PyBUF_SIMPLE) < 0)
            goto end;
        all[held].filled = (size_t)all[held].view.len;
        total += all[held].filled;
    }

    PyThreadState *released = total > FEW ? PyEval_SaveThread() : NULL;
    for (Py_ssize_t i = 0; i < count; i++) {
        start(all[i].acc);
        hash_filled(&all[i]);
    }
    if (released)
        PyEval_RestoreThread(released);

    results = PyList_New(count);
    for (Py_ssize_t i = 0; results && i < count; i++) {
        PyObject *value = hashed_buffer_digest(&all[i], NULL);
        if (value)
            PyList_SET_ITEM(results, i, value);
        else
            Py_CLEAR(results);
    }

end:
    while (held)
        PyBuffer_Release(&all[--held].view);
    PyMem_Free(all);
    Py_DECREF(buffers);
    return results;
}

typedef struct {
    const uint8_t *from;
    uint8_t *to; /* NULL: the bytes are only hashed */
    size_t size;
} Span;

typedef struct {
    Span *spans;
    size_t size;                  /* of all spans; more than SHORT */
    unsigned long long low, high; /* the halves of XXH3-128 */
} Chunk;

static void advance(Span *span, size_t size)
{
    span->from += size;
    span->size -= size;
    if (span->to)
        span->to += size;
}

/* Copy the next `size` bytes of the spans by way of `bounce`. Returns the span in which they end. */
static Span *copy_through(Span *span, uint8_t *bounce, size_t size)
{
    while (size) {
        while (!span->size)
            span++;

        size_t piece = span->size < size ? span->size : size;
        memcpy(bounce, span->from, piece);
        if (span->to)
            memcpy(span->to, bounce, piece);

        advance(span, piece);
        bounce += piece;
        size -= piece;
    }
    return span;
}

/* Each source byte is read once, so the hash is of what was written. */
static void copy_chunk(Chunk *chunk)
{
    uint8_t bounce[2 * BLOCK];
    uint64_t acc[8];
    Span *span = chunk->spans;
    size_t left = chunk->size;
    start(acc);

    /* The last two blocks are left over, since the last stripe may lie in both. */
    while (left > 2 * BLOCK) {
        size_t most = left - BLOCK - 1;
        size_t blocks = (span->size < most ? span->size : most) / BLOCK;
        if (blocks && ((uintptr_t)span->to & 31) == 0) {
            take_blocks(acc, span->from, blocks, span->to);
            advance(span, blocks * BLOCK);
            left -= blocks * BLOCK;
        } else if (span->size) {
            span = copy_through(span, bounce, BLOCK);
            take_blocks(acc, bounce, 1, NULL);
            left -= BLOCK;
        } else {
            span++;
        }
    }

    size_t whole = (left - 1) / BLOCK;
    copy_through(span, bounce, left);
    take_blocks(acc, bounce, whole, NULL);
    take_last(acc, bounce + whole * BLOCK, left - whole * BLOCK);

    chunk->low = merge(acc, SECRET + 11, chunk->size * PRIME64_1);
    chunk->high = merge(acc, SECRET + sizeof SECRET - STRIPE - 11, ~(chunk->size * PRIME64_2));
}

/* Returns 0 with an exception set. The caller frees `chunk->spans` in either case. */
static int parse_chunk(PyObject *given, Chunk *chunk)
{
    PyObject *spans = PySequence_Tuple(given);
    if (!spans)
        return 0;

    chunk->spans = PyMem_Calloc((size_t)PyTuple_GET_SIZE(spans), sizeof(Span));
    if (!chunk->spans)
        PyErr_NoMemory();
    for (Py_ssize_t i = 0; chunk->spans && i < PyTuple_GET_SIZE(spans); i++) {
        Py_ssize_t from, to, size;
        if (!PyArg_Parse(PyTuple_GET_ITEM(spans, i), "(nnn)", &from, &to, &size))
            break;
        if (size < 0) {
            PyErr_SetString(PyExc_ValueError, "a range has a negative size");
            break;
        }
        chunk->spans[i] = (Span){(const uint8_t *)from, (uint8_t *)to, (size_t)size};
        chunk->size += (size_t)size;
    }
    Py_DECREF(spans);

    if (!PyErr_Occurred() && chunk->size <= SHORT)
        PyErr_SetString(PyExc_ValueError, "a chunk must have more than 240 bytes");
    return !PyErr_Occurred();
}

/* copy_and_hash(chunks) -> (low, high) of the XXH3-128 of each. See mesh/client/hashed_copy.py. */
static PyObject *copy_and_hash(PyObject *Py_UNUSED(module), PyObject *given)
{
    PyObject *chunks = PySequence_Tuple(given), *results = NULL;
    if (!chunks)
        return NULL;

    Py_ssize_t count = PyTuple_GET_SIZE(chunks);
    Chunk *all = PyMem_Calloc((size_t)count, sizeof *all);
    if (!all) {
        PyErr_NoMemory();
        goto end;
    }
    for (Py_ssize_t i = 0; i < count; i++)
        if (!parse_chunk(PyTuple_GET_ITEM(chunks, i), &all[i]))
            goto end;

    Py_BEGIN_ALLOW_THREADS;
    for (Py_ssize_t i = 0; i < count; i++)
        copy_chunk(&all[i]);
    Py_END_ALLOW_THREADS;

    results = PyList_New(count);
    for (Py_ssize_t i = 0; results && i < count; i++) {
        PyObject *halves = Py_BuildValue("KK", all[i].low, all[i].high);
        if (halves)
            PyList_SET_ITEM(results, i, halves);
        else
            Py_CLEAR(results);
    }

end:
    for (Py_ssize_t i = 0; all && i < count; i++)
        PyMem_Free(all[i].spans);
    PyMem_Free(all);
    Py_DECREF(chunks);
    return results;
}

static PyMethodDef functions[] = {
    {"checksums", checksums, METH_O, NULL},
    {"copy_and_hash", copy_and_hash, METH_O, NULL},
    {NULL},
};

static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_hashed_buffer", .m_size = -1};

PyMODINIT_FUNC PyInit__hashed_buffer(void)
{
    const uint16_t one = 1;
    if (*(const uint8_t *)&one != 1) {
        PyErr_SetString(PyExc_ImportError, "only for little-endian machines");
        return NULL;
    }
#if defined(__x86_64__)
    if (__builtin_cpu_supports("avx2"))
        take_blocks = blocks_avx2;
#endif
    if (take_blocks != blocks_plain) /* otherwise callers use xxhash, which has vector code for other CPUs */
        module.m_methods = functions;

    PyObject *xxhash = PyImport_ImportModule("xxhash"), *made = NULL, *type = NULL;
    if (xxhash && (short_digest = PyObject_GetAttrString(xxhash, "xxh3_64_intdigest")) && (made = PyModule_Create(&module)))
        type = PyType_FromSpec(&hashed_buffer_spec);
    Py_XDECREF(xxhash);
    if (!type || PyModule_AddObject(made, "HashedBuffer", type) < 0) {
        Py_XDECREF(type);
        Py_CLEAR(made);
    }
    return made;
}
