"""The ways to settle a message that inboxes and queues share."""

from typing import Unpack

from .._handling import describe
from .._message import Message, MessageOptions, Payload, encode
from .._types import Duration
from .base import Ackable, nothing
from .waiting import Pending, wait


class Nackable(Ackable):
    """A message from an inbox or a queue.

    A nack is queued at once and is resent across failovers. Waiting for its result is optional. A nacked message
    returns to the end of an inbox, under a new offset.
    """

    __slots__ = ()

    def retry(
        self, error: object = None, *, delay: Duration | None = None, max_attempts: int | None = None
    ) -> Pending[None]:
        """Counts a failed attempt. The message returns after the backoff, or is dead-lettered after its last attempt.

        Args:
            error: A text, or an exception with its traceback. A queue stores 8 KiB of it as the message's `last_error`,
                and an inbox 256 bytes.
            delay: Replaces the backoff.
            max_attempts: Replaces the limit of attempts.
        """
        return Pending(self._inner.retry(None if error is None else describe(error), delay, max_attempts), nothing)

    def release(self) -> Pending[None]:
        """Makes the message available again at once, without counting the attempt."""
        return Pending(self._inner.release(), nothing)

    def postpone(self, delay: Duration) -> Pending[None]:
        """Makes the message available again after `delay`, without counting the attempt. A job still blocks its key."""
        return Pending(self._inner.postpone(delay), nothing)

    def dead_letter(self, reason: object) -> Pending[None]:
        """Moves the message to the dead-letter queue now. `reason` is stored like the `error` of `retry`."""
        return Pending(self._inner.dead_letter(describe(reason)), nothing)

    async def reply(self, payload: Payload | Message, **options: Unpack[MessageOptions]) -> None:
        """Acks this request and replies to it atomically, like `ack_and_send`.

        It is a plain ack if the message is not a request, or if its requester is gone.
        """
        await wait(self._inner.reply(encode(payload, options)))
