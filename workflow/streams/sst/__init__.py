"""What SST lacks or hides: contact files, the presence of peers, routes and socket tuning."""
