"""The order in which the gradients of a round are added: a binary tree over the shard numbers.

The tree depends only on the number of shards. A worker adds the subtrees whose shards it holds, and the server adds the
rest. Every addition has the same operands wherever it is done, so the bits do not depend on how shards are assigned.

A range of shards is cut into p equal groups, where p is the largest prime factor of its length, and the groups are
halved until one is left. So 12 shards are ((0-3, 4-7), 8-11), and three equal machines each hold one subtree.

This module sees no arrays.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Generic, TypeAlias, TypeVar

T = TypeVar("T")

#: A subtree: its first shard, and the number of its shards. A leaf is (shard, 1).
Node: TypeAlias = tuple[int, int]

#: How to add some subtrees: the position of one of them, or a node with the plans for its two halves.
Plan: TypeAlias = "int | tuple[Node, Plan, Plan]"


class SumTree:
    """The tree over `shards` shards. Use `sum_tree`, which builds it once.

    >>> SumTree(6).cover([0, 1, 2, 4, 5])
    [(0, 2), (2, 1), (4, 2)]
    """

    def __init__(self, shards: int) -> None:
        self.root: Node = (0, shards)
        #: The left and the right half of every node that is not a leaf.
        self.halves: dict[Node, tuple[Node, Node]] = {}
        self.parent: dict[Node, Node] = {}
        #: The sizes of the equal groups, from the largest to 1.
        self.group_sizes = [shards]
        while (size := self.group_sizes[-1]) > 1:
            self.group_sizes.append(size // _largest_prime_factor(size))
        self._grow(self.root, 0)

    def _grow(self, node: Node, level: int) -> None:
        first, count = node
        if count == 1:
            return
        if count == self.group_sizes[level]:
            level += 1
        size = self.group_sizes[level]
        left = (count // size + 1) // 2 * size
        self.halves[node] = (first, left), (first + left, count - left)
        for half in self.halves[node]:
            self.parent[half] = node
            self._grow(half, level)

    def __contains__(self, node: Node) -> bool:
        return node == self.root or node in self.parent

    def cover(self, shards: Iterable[int]) -> list[Node]:
        """Return the largest subtrees that consist of these shards, in order."""
        nodes: list[Node] = []
        for shard in sorted(shards):
            node = shard, 1
            while nodes and self.halves[self.parent[node]][0] == nodes[-1]:
                node = self.parent[nodes.pop()]
            nodes.append(node)
        return nodes

    def plan(self, nodes: tuple[Node, ...]) -> Plan:
        """Return how to add one or more disjoint subtrees, given in order. Missing shards are skipped."""
        return self._plan(self.root, list(enumerate(nodes)))

    def _plan(self, node: Node, below: list[tuple[int, Node]]) -> Plan:
        if len(below) == 1:
            return below[0][0]
        left, right = self.halves[node]
        on_left = [(position, subtree) for position, subtree in below if subtree[0] < right[0]]
        if not 0 < len(on_left) < len(below):
            return self._plan(left if on_left else right, below)
        return node, self._plan(left, on_left), self._plan(right, below[len(on_left) :])


@lru_cache(maxsize=4)
def sum_tree(shards: int) -> SumTree:
    """Return the tree over this many shards."""
    return SumTree(shards)


class PartialSums(Generic[T]):
    """The sums of one worker in one round that wait for their other half.

    If the shards are computed in order, at most one waits on each level of the tree.

    Args:
        shards: the worker's shards.
    """

    def __init__(self, tree: SumTree, shards: Collection[int]) -> None:
        self._tree = tree
        #: The subtrees that the worker sends.
        self.complete = frozenset(tree.cover(shards))
        self._waiting: dict[Node, T] = {}

    def pop_left_of(self, node: Node) -> T | None:
        """Remove and return the waiting sum of a node's left sibling; None if there is none."""
        if node in self.complete:
            return None
        left, _ = self._tree.halves[self._tree.parent[node]]
        return self._waiting.pop(left, None)

    def pair(self, node: Node, value: T) -> tuple[T, T] | None:
        """Return the left and the right half of the node's parent if both are here; otherwise keep the value."""
        left, right = self._tree.halves[self._tree.parent[node]]
        other = right if node == left else left
        if other not in self._waiting:
            self._waiting[node] = value
            return None
        return (value, self._waiting.pop(other)) if node == left else (self._waiting.pop(other), value)


def name_of(node: Node) -> str:
    """Return "shard 4" or "shards 4 to 7"."""
    first, count = node
    return f"shard {first}" if count == 1 else f"shards {first} to {first + count - 1}"


def _largest_prime_factor(number: int) -> int:
    factor = 2
    while factor * factor <= number:
        if number % factor:
            factor += 1
        else:
            number //= factor
    return number
