"""Takes the chunks that peers offer.

Start at `adoption`.
"""
