from __future__ import annotations

from collections import deque
from collections.abc import Iterable

# Start nodes tried per strongly connected component, limited because each search visits all of the component's edges. A
# shorter cycle that avoids these nodes may be missed.
START_NODES_MAX = 300


class Graph:
    """A graph of `node_count` nodes numbered from 0, then `helper_count` nodes that add nothing to a path's length.

    Only the first edge from one node to another is kept.
    """

    def __init__(self, node_count: int, helper_count: int = 0) -> None:
        self.edges: list[dict[int, str]] = [{} for _ in range(node_count + helper_count)]
        self._node_count = node_count

    def add(self, source: int, target: int, label: str) -> None:
        if source != target:
            self.edges[source].setdefault(target, label)

    def cycle(self) -> list[tuple[int, str]]:
        """Return a short cycle as (node, outgoing edge label) pairs, including helpers, or [] if there is none."""
        best: list[tuple[int, str]] = []
        best_length = len(self.edges) + 1
        for component in self._components():
            members = set(component)
            for start in [node for node in component if node < self._node_count][:START_NODES_MAX]:
                cycle = self._shortest_cycle_from(start, members, best_length)
                if cycle:
                    best, best_length = cycle, sum(1 for node, _ in cycle if node < self._node_count)
        return best

    def _shortest_cycle_from(self, start: int, members: set[int], shorter_than: int) -> list[tuple[int, str]]:
        """Return the shortest cycle through `start`, or [] unless it is shorter than `shorter_than`.

        This is a 0-1 breadth-first search in which edges to helpers have weight 0.
        """
        came_from: dict[int, int] = {}
        settled: set[int] = set()
        length = {start: 0}
        queue = deque([start])
        while queue:
            node = queue.popleft()
            if node in settled:
                continue
            settled.add(node)
            if length[node] + 1 >= shorter_than:
                return []
            for target in self.edges[node]:
                if target == start:
                    path = [node]
                    while path[-1] != start:
                        path.append(came_from[path[-1]])
                    path.reverse()
                    return [(tail, self.edges[tail][head]) for tail, head in zip(path, [*path[1:], start], strict=True)]
                cost = 1 if target < self._node_count else 0
                if target in members and length[node] + cost < length.get(target, len(self.edges)):
                    length[target] = length[node] + cost
                    came_from[target] = node
                    if cost:
                        queue.append(target)
                    else:
                        queue.appendleft(target)
        raise AssertionError("expected a cycle through every node of a strongly connected component")

    def _components(self) -> Iterable[list[int]]:
        """Yield the strongly connected components with more than one node, using Tarjan's algorithm iteratively."""
        index: dict[int, int] = {}
        low: dict[int, int] = {}
        on_stack: set[int] = set()
        stack: list[int] = []
        for root in range(len(self.edges)):
            if root in index:
                continue
            index[root] = low[root] = len(index)
            stack.append(root)
            on_stack.add(root)
            work = [(root, iter(self.edges[root]))]
            while work:
                node, targets = work[-1]
                for target in targets:
                    if target not in index:
                        index[target] = low[target] = len(index)
                        stack.append(target)
                        on_stack.add(target)
                        work.append((target, iter(self.edges[target])))
                        break
                    if target in on_stack:
                        low[node] = min(low[node], index[target])
                else:
                    work.pop()
                    if work:
                        parent = work[-1][0]
                        low[parent] = min(low[parent], low[node])
                    if low[node] == index[node]:
                        component: list[int] = []
                        while not component or component[-1] != node:
                            component.append(stack.pop())
                            on_stack.discard(component[-1])
                        if len(component) > 1:
                            yield sorted(component)
