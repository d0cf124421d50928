"""What several test files share."""

import gc

from support import standalone

gc.set_threshold(100_000)  # collections would take a quarter of the time of the imports that follow

if standalone.IS_ACTIVE:  # here, so that spawned ranks do it too
    standalone.redirect_imports()
    standalone.rebase_models()
