"""What language models compute on a CPU, compiled by LLVM for the one at hand.

A kernel adds its numbers in one order: whatever rows it computes beside them, with any number of
threads, on any CPU. Libraries choose theirs by all three. So a text does not depend on what was
guessed, who else was talking, or which host took over.
"""
