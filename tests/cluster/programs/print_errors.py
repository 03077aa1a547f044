"""Prints the class and attributes of some errors, as the client of any release sees them. Takes the endpoints."""

from __future__ import annotations

import sys

import msgspec

import kvstore


class Member(msgspec.Struct):
    email: str


def main() -> None:
    with kvstore.connect_sync(sys.argv[1], timeout_s=60) as kv:
        members = kv.collection("members", Member, indexes={"email": kvstore.Unique("email")})
        members.put("ada", Member("a"))
        for write in (
            lambda: members.put("bob", Member("a")),
            lambda: kv.put(("members", "bob"), "{}"),
            lambda: kv.add("stock", -1, min=0),
        ):
            try:
                write()
            except kvstore.Refused as error:
                details = [getattr(error, name, None) for name in ("code", "key", "index", "other_key")]
                print(type(error).__name__, *details)


if __name__ == "__main__":
    main()
