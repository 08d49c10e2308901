"""An alias of `plasmacloud.sandbox` and all its modules, for users' scenarios that import them from the lab."""

import importlib
import pkgutil
import sys

from plasmacloud import sandbox

for _module in pkgutil.walk_packages(sandbox.__path__, f"{sandbox.__name__}."):
    sys.modules[__name__ + _module.name.removeprefix(sandbox.__name__)] = importlib.import_module(_module.name)
sys.modules[__name__] = sandbox
