"""Transfers chunks and RPCs over TCP, in ZeroMQ's wire protocol (ZMTP).

The protocol is implemented on plain sockets (`kvmesh.transport.zmq.zmtp`), and any libzmq DEALER can talk to a node's
port. libzmq and `sendfile` are not used for these reasons, measured over loopback with chunks of 1 MiB:

- libzmq receives into its own memory. With the copy from there to the arena, a read reached 0.63 of the throughput
  of raw TCP.
- Its ROUTER wakes the holder for each frame, and frees each one in a pyzmq thread that holds the GIL: 83 ms of CPU
  time for 256 MiB, against 68 ms without it.
- `sendfile` does not avoid the kernel's copies: it reads the arena page by page, and cost more than `sendall`.
"""
