"""Bound what the aliases of a YAML document expand to, before it is constructed."""

import math
from collections.abc import Callable

import yaml


def expanded_size(
    node: yaml.Node, size_of: Callable[[yaml.Node], int], known: dict[int, float]
) -> float:
    """Sum ``size_of`` over the expanded tree, calling it once per node; infinite if a node contains itself."""
    if id(node) not in known:
        known[id(node)] = math.inf
        parts = node.value if isinstance(node, yaml.CollectionNode) else []
        if isinstance(node, yaml.MappingNode):
            parts = [x for pair in parts for x in pair]
        known[id(node)] = float(size_of(node)) + sum(
            expanded_size(each, size_of, known) for each in parts
        )
    return known[id(node)]
