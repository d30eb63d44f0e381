"""The engines that a router knows: their health, models and reported chunk keys."""
