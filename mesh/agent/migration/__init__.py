"""Moves chunks between agents: drains, spills to cache nodes, and an idle host's copy.

The holder offers a batch, and the receiver fetches as much of it as fits.

    sender          chooses the chunks and their peers
    receiver        takes offers
    offers          the parts of an offer, and its fetch
    adoption_room   what fits into a store, and what that evicts
    displacement    the count of those evictions, on both sides
    leaving         turns an agent from a receiver into a sender, when it drains
"""
