"""Released classes and functions that no run needs. Only `workflow.aliases.tables` names them."""
