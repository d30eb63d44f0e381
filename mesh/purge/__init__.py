"""Records purges, passes them on, and deletes the chunks that they cover."""
