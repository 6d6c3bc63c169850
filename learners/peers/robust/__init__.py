"""What robust rules add to the direct all-reduce."""
