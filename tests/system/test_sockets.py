"""The server uses as many files and connections as the system allows, not the lower usual limit."""

from __future__ import annotations

import resource

from paramserver.system.sockets import raise_descriptor_limit


def test_the_soft_limit_is_raised_to_the_hard_one() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[0] // 2, before[1]))
    try:
        limit = raise_descriptor_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (before[1], before[1])
        assert limit >= before[0]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
