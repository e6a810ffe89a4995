"""`Service.watch` and `Service.changes`.

subject              module
-------------------  --------------------------------------------
watched keys         `_watchers`, `_change_signals`
the feed of changes  `_feed`, `_feed_marks`, `_feed_subscription`
"""

from __future__ import annotations

from ._feed import Feed
from ._feed_subscription import FeedSubscription
from ._watchers import Subscription, Watchers

__all__ = ["Feed", "FeedSubscription", "Subscription", "Watchers"]
