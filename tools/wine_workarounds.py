"""Makes up for what Wine 8 lacks. wine.sh installs this as its Python's `sitecustomize`."""

import _winapi
import signal
import sys
from functools import partial

del _winapi.CopyFile2  # shutil then copies the bytes itself

# While one thread sends on a non-blocking socket, Wine tells the others that its buffer is full.
# So a signal that coincides with another wake-up of asyncio's loop would print a traceback.
signal.set_wakeup_fd = partial(signal.set_wakeup_fd, warn_on_full_buffer=False)


class _Trio:
    """Has trio ask for SIO_BASE_HANDLE in place of SIO_BSP_HANDLE_SELECT, which Wine lacks."""

    def find_spec(self, name, path, target=None):
        if name == "trio._core._generated_run":  # follows _io_windows, and precedes any run
            module = sys.modules["trio._core._io_windows"]
            original = module._get_underlying_socket
            module._get_underlying_socket = lambda sock, which=None: original(sock)


sys.meta_path.insert(0, _Trio())
