"""A visitor of the site and a writer to its database, which count what goes wrong for them."""

import ctypes
import http.client
import itertools
import os
import socket
import struct
import threading
import time
from dataclasses import dataclass, field
from typing import Self

DATABASE_PORT = 30432
PAUSE = 0.1
TIMEOUT = 10
CLONE_NEWNET = 0x40000000


def enter_network(namespace: str) -> None:
    """Moves this thread, and those that it starts later, into the namespace at that path."""
    with open(namespace, "rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(os.strerror(ctypes.get_errno()))


class Database:
    """A connection to a PostgreSQL that asks for no password."""

    def __init__(self, address: str) -> None:
        with socket.create_connection((address, DATABASE_PORT), TIMEOUT) as connection:
            self.stream = connection.makefile("rwb")
        self.exchange(b"", struct.pack("!I", 3 << 16) + b"user\0postgres\0\0")

    def query(self, statement: str) -> list[int]:
        """Returns the numbers in the only column, once the statement is committed."""
        return self.exchange(b"Q", statement.encode() + b"\0")

    def exchange(self, kind: bytes, body: bytes) -> list[int]:
        self.stream.write(kind + struct.pack("!I", len(body) + 4) + body)
        self.stream.flush()

        rows: list[int] = []
        while len(header := self.stream.read(5)) == 5:
            kind, length = struct.unpack("!cI", header)
            body = self.stream.read(length - 4)
            if kind == b"Z":
                return rows
            if kind == b"E":
                raise OSError(body.decode())
            if kind == b"D":
                rows.append(int(body[6:]))
        raise OSError("the database has closed the connection")


@dataclass
class Tally:
    """What happened to one kind of attempt."""

    succeeded: int = 0
    failures: list[str] = field(default_factory=list)

    def fail(self, what: str) -> None:
        self.failures.append(f"{time.strftime('%T')} {what}")

    def __str__(self) -> str:
        return f"{len(self.failures)} of {self.succeeded + len(self.failures)}"


class Load:
    """Visits each server's Ingress in turn and inserts rows, while it is used as a context."""

    def __init__(self, servers: list[str]) -> None:
        self.servers = servers
        self.requests = Tally()
        self.writes = Tally()
        self.acknowledged: set[int] = set()
        self.stop = threading.Event()
        self.threads = [threading.Thread(target=work) for work in (self.visit, self.write)]

    def __enter__(self) -> Self:
        Database(self.servers[0]).query("create table if not exists rows (id bigint primary key)")
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()

    def visit(self) -> None:
        servers = itertools.cycle(self.servers)
        while not self.stop.wait(PAUSE):
            server = next(servers)
            try:
                request_page(server)
                self.requests.succeeded += 1
            except (OSError, http.client.HTTPException) as error:
                self.requests.fail(f"request to {server}: {error!r}")

    def write(self) -> None:
        database = None
        while not self.stop.wait(PAUSE):
            row = time.time_ns()
            try:
                database = database or Database(self.servers[0])
                database.query(f"insert into rows values ({row})")
                self.acknowledged.add(row)
                self.writes.succeeded += 1
            except OSError as error:
                database = None
                self.writes.fail(f"write: {error!r}")

    def lost_writes(self) -> int:
        """Counts the acknowledged rows that the database lacks."""
        return len(self.acknowledged - set(Database(self.servers[0]).query("select id from rows")))


def request_page(server: str) -> None:
    """Makes one attempt on a new connection."""
    connection = http.client.HTTPConnection(server, timeout=TIMEOUT)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        if response.read() != b"welcome\n":
            raise OSError(f"status {response.status}")
    finally:
        connection.close()
