/* Sends and receives without the GIL, and waits for the socket there as well: see transport/zmq/socket_calls.py. Where
   this file was not compiled, the callers wait in Python. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>

#define PIECES 64 /* buffers of one system call */
#define WAKE_BYTES (512 << 10) /* a receiver sleeps until this much has arrived */

/* Take `sent` bytes from the front of all[at…]. Returns the new front. */
static Py_ssize_t advance(struct iovec *all, Py_ssize_t at, Py_ssize_t count, size_t sent)
{
    for (; at < count && sent >= all[at].iov_len; at++)
        sent -= all[at].iov_len;
    if (sent) {
        all[at].iov_base = (char *)all[at].iov_base + sent;
        all[at].iov_len -= sent;
    }
    return at;
}

/* The bytes that went. `error` is set if sending failed. */
static Py_ssize_t send_pieces(int fd, struct iovec *all, Py_ssize_t count, size_t call_bytes, int wake_fd, int wait_ms, int *error)
{
    Py_ssize_t total = 0, at = 0;
    while (at < count) {
        struct iovec call[PIECES];
        size_t pieces = 0, size = 0;
        for (Py_ssize_t i = at; i < count && pieces < PIECES && size < call_bytes; i++) {
            call[pieces] = all[i];
            if (call[pieces].iov_len > call_bytes - size)
                call[pieces].iov_len = call_bytes - size;
            size += call[pieces++].iov_len;
        }
        struct msghdr message = {.msg_iov = call, .msg_iovlen = pieces};
        ssize_t sent = sendmsg(fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (sent < 0 && errno == EINTR)
            continue;
        if (sent < 0 && errno != EAGAIN) {
            *error = errno;
            break;
        }
        if (sent > 0) {
            total += sent;
            at = advance(all, at, count, (size_t)sent);
        }
        if (sent < (ssize_t)size) { /* it would take a little now, and a little more later */
            struct pollfd both[2] = {{fd, POLLOUT, 0}, {wake_fd, POLLIN, 0}};
            if (!wait_ms || poll(both, 2, wait_ms) <= 0 || both[1].revents)
                break;
        }
    }
    return total;
}

/* send(fd, buffers, call_bytes, wake_fd, wait_ms) → bytes */
static PyObject *sending_send(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given, *buffers;
    int fd, wake_fd, wait_ms, error = 0;
    Py_ssize_t call_bytes, held = 0, sent = 0;
    if (!PyArg_ParseTuple(args, "iOnii", &fd, &given, &call_bytes, &wake_fd, &wait_ms) ||
        !(buffers = PySequence_Fast(given, "buffers must be a sequence")))
        return NULL;
    Py_ssize_t count = PySequence_Fast_GET_SIZE(buffers);
    Py_buffer *views = PyMem_Calloc((size_t)count + 1, sizeof *views);
    struct iovec *all = PyMem_Calloc((size_t)count + 1, sizeof *all);
    if (!views || !all)
        PyErr_NoMemory();
    for (; views && all && held < count; held++) {
        if (PyObject_GetBuffer(PySequence_Fast_GET_ITEM(buffers, held), &views[held], PyBUF_SIMPLE) < 0)
            break;
        all[held] = (struct iovec){views[held].buf, (size_t)views[held].len};
    }
    if (!PyErr_Occurred()) {
        Py_BEGIN_ALLOW_THREADS;
        sent = send_pieces(fd, all, count, (size_t)call_bytes, wake_fd, wait_ms, &error);
        Py_END_ALLOW_THREADS;
    }
    while (held)
        PyBuffer_Release(&views[--held]);
    PyMem_Free(views);
    PyMem_Free(all);
    Py_DECREF(buffers);
    if (PyErr_Occurred())
        return NULL;
    if (error && !sent) { /* else the next call says so */
        errno = error;
        return PyErr_SetFromErrno(PyExc_OSError);
    }
    return PyLong_FromSsize_t(sent);
}

static int64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

static void set_low_water(int fd, int *current, int wanted)
{
    if (*current != wanted)
        setsockopt(fd, SOL_SOCKET, SO_RCVLOWAT, &wanted, sizeof wanted);
    *current = wanted;
}

/* The bytes received. `error` is that of the last recv, and 0 at the end of the stream. */
static Py_ssize_t receive_awaited(int fd, Py_buffer *into, Py_ssize_t awaited, int wake_fd, int wait_ms, int *error)
{
    Py_ssize_t filled = 0;
    int low_water = 1;
    int64_t until_ms = now_ms() + wait_ms;

    while (filled < awaited && filled < into->len) {
        ssize_t count = recv(fd, (char *)into->buf + filled, (size_t)(into->len - filled), MSG_DONTWAIT);
        *error = count < 0 ? errno : 0;
        if (count > 0)
            filled += count;
        if (count > 0 || *error == EINTR)
            continue;

        int64_t left_ms = until_ms - now_ms();
        if (*error != EAGAIN || left_ms <= 0)
            break;

        set_low_water(fd, &low_water, awaited - filled < WAKE_BYTES ? (int)(awaited - filled) : WAKE_BYTES);
        struct pollfd both[2] = {{fd, POLLIN, 0}, {wake_fd, POLLIN, 0}};
        if (poll(both, 2, (int)left_ms) <= 0 || both[1].revents)
            until_ms = 0; /* take what is there, and return */
    }

    set_low_water(fd, &low_water, 1);
    return filled;
}

/* receive(fd, buffer, awaited_bytes, wake_fd, wait_ms) → bytes */
static PyObject *sending_receive(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer into;
    Py_ssize_t awaited, filled;
    int fd, wake_fd, wait_ms, error = 0;
    if (!PyArg_ParseTuple(args, "iw*nii", &fd, &into, &awaited, &wake_fd, &wait_ms))
        return NULL;

    Py_BEGIN_ALLOW_THREADS;
    filled = receive_awaited(fd, &into, awaited, wake_fd, wait_ms, &error);
    Py_END_ALLOW_THREADS;
    PyBuffer_Release(&into);

    if (error && !filled) { /* otherwise the next call reports it */
        errno = error;
        return PyErr_SetFromErrno(PyExc_OSError);
    }
    return PyLong_FromSsize_t(filled);
}

static PyMethodDef methods[] = {
    {"send", sending_send, METH_VARARGS, NULL},
    {"receive", sending_receive, METH_VARARGS, NULL},
    {NULL},
};
static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_sending", .m_size = -1, .m_methods = methods};

PyMODINIT_FUNC PyInit__sending(void)
{
    return PyModule_Create(&module);
}
