"""Released classes and functions that no run needs. Only `workflow.compat.tables` names them."""
