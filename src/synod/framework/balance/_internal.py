"""What other packages use of the balancer. `synod.balance` publishes every name of the package itself."""

lazy from ._view import AliasedView

__all__ = ["AliasedView"]
