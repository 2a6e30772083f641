"""The PyInstaller hook. It lists the modules that the package imports by name, which an analysis can't follow.

This file doesn't use PyInstaller's helpers, so that a tool which imports every module needs no PyInstaller.
"""

from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).parents[1]
# The first two would bring Django or pytest along. A program that uses them imports them itself.
_LEFT_OUT: Final = ("contrib", "testing", "_freezing")

_modules = [path.relative_to(_PACKAGE.parent).with_suffix("").parts for path in _PACKAGE.rglob("*.py")]

hiddenimports: Final = [".".join(parts).removesuffix(".__init__") for parts in _modules if parts[1] not in _LEFT_OUT]
datas: Final = [(str(folder), str(folder.relative_to(_PACKAGE.parent))) for folder in _PACKAGE.rglob("static")]
