"""What tests run as processes of their own."""
