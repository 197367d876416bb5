"""DiLoCo's arithmetic: inner loops, and the outer step that combines their updates."""
