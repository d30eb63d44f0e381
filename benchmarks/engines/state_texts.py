"""Eight documents about a fictional town, and three questions about each.

An entry of `QUESTIONS` has the document's name, the question, the correct answer, and the number that replaces that
answer when the document is edited.
"""

from __future__ import annotations

DOCUMENTS = {
    "tent": (
        "Family tent for rent. The tent sleeps four people and weighs 7.4 kg with its poles and pegs. Its floor "
        "stays dry in heavy rain. The price is 38 euros for a weekend, and the deposit is 120 euros. A tent that "
        "comes back wet is dried for a fee. In July and August most tents are gone by Thursday, so it is wise to "
        "book two weeks ahead. Damaged poles are exchanged at the counter without charge if the damage is reported "
        "at once. Stoves and lamps can be had at the same counter."
    ),
    "pool": (
        "Swimming pool at the lake. The pool opens at 6:45 in the morning on working days and at 9:30 on Sundays. A "
        "single ticket costs 5.20 euros, and a card for ten visits 46 euros. The water in the large basin has 26 "
        "degrees, and the small basin for children is two degrees warmer. Courses for beginners start in March and "
        "in September. Lockers take a coin, which is given back. Found things are kept for 21 days at the entrance. "
        "Diving from the side is forbidden."
    ),
    "library": (
        "Town library. Readers may borrow up to 14 books at a time and keep them for 28 days. Films and games must "
        "come back after one week. The fee for a late book is 0.35 euros a day. The reading room on the second "
        "floor has 62 seats and closes at 21:15. The code of the wireless network is 48213, and it is changed every "
        "spring. Printing is possible beside the stairs. Children under twelve need the signature of a parent for "
        "their first card."
    ),
    "clinic": (
        "Animal clinic at the harbour. The clinic treats dogs, cats, birds and small rodents. A first examination "
        "costs 54 euros, and a vaccination 31 euros. In an emergency at night call 7706. Animals should not eat for "
        "12 hours before an operation. There are two rooms where animals can stay overnight, and visitors are "
        "welcome between four and six. Bills can be paid in three parts. A certificate of travel is valid for 90 "
        "days. Parking is free in front of the building."
    ),
    "bus": (
        "Bus line 17 to the airport. Buses leave from the old market every 25 minutes, and the first one leaves at "
        "4:50. The ride takes 41 minutes if the bridge is open. A ticket costs 6.80 euros and can be bought from "
        "the driver with a card only. Bicycles travel for 3 euros, but there is room for two of them at most. On "
        "public holidays the buses run only once an hour. Dogs travel free if they sit on the floor. Lost luggage "
        "is kept at the office in the harbour street."
    ),
    "museum": (
        "Museum of glass. The museum shows 830 pieces, among them a blue bowl that was found in the harbour in "
        "1911. It is closed on Wednesdays. Tickets cost 9.50 euros, and students pay half of it. The guided tour "
        "lasts 75 minutes and ends in the workshop. Behind the garden visitors can make a small bird of glass for "
        "18 euros. Photographs are allowed without a flash. The cafe in the courtyard serves soup and cake until an "
        "hour before the museum closes."
    ),
    "waste": (
        "Waste and recycling. The yard in the mill street takes old furniture, wood and metal. Households may bring "
        "up to 3 cubic metres a year free of charge; each further one costs 22 euros. Paint and batteries are taken "
        "on Saturdays only. The green bin is emptied every 14 days, the black one every week. A new bin arrives "
        "within 8 days. Branches from gardens are collected in the second week of November. Whoever leaves waste "
        "beside the bins must expect a fine of 150 euros."
    ),
    "hall": (
        "Concert hall on the hill. The hall has 1240 seats, and the best sound is in row 11. The doors open 40 "
        "minutes before a concert begins. Tickets that were bought online can be given back until 5 days before the "
        "concert, for a fee of 4 euros. A lift beside the wardrobe leads to the balcony. The bar takes orders for "
        "the interval, so that nobody has to wait. Latecomers are let in after the first piece. Rehearsals on "
        "Friday mornings are open to schools."
    ),
}
QUESTIONS = (
    ("tent", "How much is the deposit for the tent?", "120", "145"),
    ("pool", "What does a single ticket for the pool cost?", "5.20", "6.40"),
    ("library", "What is the code of the wireless network in the library?", "48213", "71546"),
    ("clinic", "Which number do I call when my dog is ill at night?", "7706", "7439"),
    ("bus", "When does the first bus to the airport leave?", "4:50", "5:25"),
    ("museum", "How many pieces does the museum of glass show?", "830", "960"),
    ("waste", "What is the fine for waste beside the bins?", "150", "275"),
    ("hall", "How many seats does the concert hall have?", "1240", "1385"),
    ("tent", "What does the tent cost for a weekend?", "38", "47"),
    ("pool", "For how many days are found things kept at the pool?", "21", "35"),
    ("library", "How many books may I borrow at a time?", "14", "17"),
    ("clinic", "What does a vaccination cost?", "31", "44"),
    ("bus", "How long does the bus ride to the airport take?", "41", "56"),
    ("museum", "How long does the guided tour of the museum last?", "75", "85"),
    ("waste", "How soon does a new bin arrive?", "8", "6"),
    ("hall", "In which row of the concert hall is the best sound?", "11", "16"),
    ("tent", "How much does the tent weigh?", "7.4", "8.1"),
    ("pool", "When does the pool open on Sundays?", "9:30", "8:45"),
    ("library", "When does the reading room close?", "21:15", "20:30"),
    ("clinic", "For how many days is a certificate of travel valid?", "90", "60"),
    ("bus", "What does a ticket for the bus to the airport cost?", "6.80", "7.30"),
    ("museum", "What do tickets for the museum cost?", "9.50", "8.20"),
    ("waste", "How often is the green bin emptied?", "14", "10"),
    ("hall", "How long before a concert do the doors open?", "40", "55"),
)
