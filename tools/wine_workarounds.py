"""Makes up for what Wine 8 lacks. wine.sh installs this as its Python's `sitecustomize`."""

import _winapi
import sys

del _winapi.CopyFile2  # shutil then copies the bytes itself


class _Trio:
    """Has trio ask for SIO_BASE_HANDLE in place of SIO_BSP_HANDLE_SELECT, which Wine lacks."""

    def find_spec(self, name, path, target=None):
        if name == "trio._core._generated_run":  # follows _io_windows, and precedes any run
            module = sys.modules["trio._core._io_windows"]
            original = module._get_underlying_socket
            module._get_underlying_socket = lambda sock, which=None: original(sock)


sys.meta_path.insert(0, _Trio())
