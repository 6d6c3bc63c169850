"""What plug-ins may offer or ask for, beyond `workflow.protocols`."""
