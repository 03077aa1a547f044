"""Guards against misuse: invalid arguments, `with` instead of `async with`, and use after a fork."""
