"""Transfers chunks and RPCs over TCP, in ZeroMQ's wire protocol (ZMTP).

Plain sockets speak it (`kvmesh.transport.zmq.zmtp`), without libzmq. Any DEALER of libzmq can talk to a node's port.
Measured over loopback, in chunks of 1 MiB:

- libzmq receives into its own memory. With the copy from there to the arena, a read reached 0.63 of the rate of raw
  TCP.
- Its ROUTER wakes the holder for each frame, and frees each one in a thread of pyzmq's, under the interpreter's lock:
  83 ms of processor time for 256 MiB, and 68 without it.
- `sendfile` does not avoid the kernel's copies: it reads the arena page by page, and cost more than `sendall`.
"""
