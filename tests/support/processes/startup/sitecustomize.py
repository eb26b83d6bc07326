"""With this folder in PYTHONPATH, a process that imports torch starts and ends in a quarter less time.

The garbage collector would search the objects of all modules many times during the imports, and again at the exit.
"""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
