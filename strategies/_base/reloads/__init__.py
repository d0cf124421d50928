"""Notice that user code has loaded other weights, as in a rollback, from a few elements of each parameter.

A *reload* is an edit whose result does not depend on the weights before it. There are two kinds of evidence: every
rank is back at weights that it had before, or all ranks have the same new ones. Clamping, pruning, scaling, shifting,
and edits that recur in every step are modifications, which count as part of a round's displacement.
"""
