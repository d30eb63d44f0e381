"""Names the module of SGLang's scheduler. A process that has not imported it runs no scheduler, and is not hooked."""

from typing import Final

SCHEDULER_MODULE: Final = "sglang.srt.managers.scheduler"
