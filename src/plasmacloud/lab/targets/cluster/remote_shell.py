"""A stand-in for SSH between the lab's machines, where sshd cannot run without real root.

With the arguments ``FOLDER ADDRESS``, it serves one machine on a Unix socket that only this user can open. With a shell
command as the third argument, it runs that command there. Like ssh, it exits with 255 if the connection fails.
"""

import contextlib
import os
import socket
import subprocess
import sys
import threading

_MESSAGE_BYTES = 1 << 16


def _execute(connection: socket.socket) -> None:
    with connection, contextlib.suppress(OSError):
        command, (stdin, output), _, _ = socket.recv_fds(connection, _MESSAGE_BYTES, 2)
        status = subprocess.call([b"sh", b"-c", command], stdin=stdin, stdout=output, stderr=output)
        os.close(stdin)
        os.close(output)
        connection.send(bytes([status & 255]))


def _main(folder: str, address: str, command: str = "") -> int:
    os.chdir(folder)  # The full path may be too long for a socket.
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as own:
        if command:
            with contextlib.suppress(OSError, IndexError):
                own.connect(address)
                socket.send_fds(own, [os.fsencode(command)], [0, 1])
                return own.recv(1)[0]
            return 255
        os.umask(0o077)
        os.environ["PATH"] = os.pathsep.join([sys.prefix + "/bin", *os.get_exec_path()])
        own.bind(address)
        own.listen()
        while True:
            threading.Thread(target=_execute, args=[own.accept()[0]]).start()


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
