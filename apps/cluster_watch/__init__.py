"""Looking at a whole cluster again and again: every part by itself, and what is silent by its last word."""
