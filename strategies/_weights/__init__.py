"""The tensors of a rank: who trains them, how they are sharded, and whether other ranks have the same."""
