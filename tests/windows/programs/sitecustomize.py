"""Makes up for the socket request SIO_BSP_HANDLE_SELECT, which Wine 8 lacks.

trio makes that request once, to find out whether a third party's network layer is installed. Wine
has no such layers, so the answer is that of SIO_BASE_HANDLE. Nothing else in trio is changed.
"""

import sys
from importlib.machinery import PathFinder


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "trio._core._io_windows":
            return None
        spec = PathFinder.find_spec(name, path)
        load = spec.loader.exec_module

        def exec_module(module):
            load(module)
            ask = module._get_underlying_socket
            module._get_underlying_socket = lambda sock, which=None: ask(sock)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder)
