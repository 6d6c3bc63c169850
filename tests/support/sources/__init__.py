"""Small simulations and their files."""
