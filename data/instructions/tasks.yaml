# Writing tasks, model-written. Each subject is combined with several requests of its group.
things:
  requests:
    - Tell me about {}.
    - What should a beginner know about {}?
    - Write a short article on {} for a school newspaper.
    - Give me a brief introduction to {}.
    - I have to give a talk on {} tomorrow and have not started. What could I say?
    - Summarize the main facts about {} for an encyclopedia.
    - Why do people find {} interesting?
    - Compose an essay on {} for readers who know nothing of the subject.
    - My niece is seven and keeps asking about {}. How would you explain it to her?
    - Write a blog entry on {} in a relaxed tone.
    - I run a pub quiz and need background on {}. What is worth knowing?
    - Could you outline the history of {}?
    - Prepare notes on {} for a museum label. Visitors have about a minute to read them.
    - What do people often get wrong about {}?
  subjects: [volcanoes, honeybees, the Roman Empire, solar panels, jazz, the water cycle, chess, coral reefs,
    the printing press, black holes, ancient Egypt, vaccines, the stock market, glaciers, photography, the Silk Road,
    octopuses, electric cars, the French Revolution, meditation, earthquakes, the human heart, origami, inflation,
    the Amazon rainforest, machine learning, the Olympic Games, lighthouses, tea, the Moon, democracy, penguins,
    Leonardo da Vinci, recycling, the city of Lisbon, Marie Curie, basketball, bird migration, the violin, Iceland,
    deserts, the Vikings, nuclear power, ballet, antibiotics, the Panama Canal, whales, cryptography, Mount Everest,
    the Ottoman Empire, mushrooms, comets, the steam engine, Buddhism, wind farms, Frida Kahlo, the immune system,
    cricket, the Cold War, chocolate, satellites, elephants, Greek myths, interest rates, the city of Nairobi, hip-hop,
    Isaac Newton, hurricanes, the United Nations, video games, the Aztecs, bridges]
activities:
  requests:
    - How do I {}?
    - What is the best way to {}?
    - I want to {}, but I do not know where to begin. Any advice?
    - Explain to a teenager how to {}.
    - A friend asked me how to {}. What should I tell him?
    - Write a short guide for people who would like to {}.
    - Is it hard to {}? Explain why or why not.
    - Convince me to {} this year.
    - My father has retired and wants to {}. Suggest a plan for his first week.
    - Which mistakes do people make when they try to {}?
    - Give me three good reasons to {}.
  subjects: [bake bread, save money, learn Spanish, sleep better, train a puppy, run a marathon, grow tomatoes,
    prepare for a job interview, start a podcast, repair a bicycle, read more books, plan a trip to Peru,
    make new friends, learn to program, open a small shop, paint a room, speak in public, keep a diary, play the piano,
    eat less sugar, move to another country, study for exams, cook rice, buy a used car, ask for a raise,
    take better photos, clean an oven, plan a wedding, visit Vietnam on a budget, write a novel, learn to swim,
    pack for a hike, care for a houseplant, quit smoking, back up a laptop, host a dinner party, knit a scarf,
    negotiate a lease, teach a child to read, brew coffee]
stories:
  requests:
    - Tell a very short story about {}.
    - Compose a poem on {}.
    - I need song lyrics about {}. Keep them cheerful.
    - Make up a funny tale about {} that would amuse children.
    - Describe a film whose hero is {}.
    - Could you invent a bedtime story about {}?
    - Write the opening of a novel about {}.
    - Write a verse for a birthday card about {}.
    - Write a diary entry from the point of view of {}.
    - Tell me a joke about {}, in the manner of a stand-up comedian.
    - Rap about {} for a crowd of teenagers.
  subjects: [a lonely robot, a dragon who is afraid of fire, an old fisherman, a cat that runs a bakery,
    a girl who finds a map, a forgetful wizard, a lost astronaut, a talking tree, a detective on holiday,
    a snowman in spring, a clumsy knight, a night train driver, a fox in the city, a young inventor, a retired pirate,
    a mouse who loves opera, a shy giant, a ghost in a library, a penguin in the desert, a grandmother who races cars,
    a dog who delivers mail, a lazy superhero, a queen in disguise, a frog with hiccups, a time-travelling dentist,
    a scarecrow, two rival bakers, an alien tourist, a homesick sailor, a brave tortoise, a street musician,
    a vampire on a diet]
products:
  requests:
    - Write an advertisement for {}.
    - Draft a product description for {}, aimed at busy parents.
    - I have just bought {} and I love it. Write a review that I can post online.
    - Our company is launching {} next month. Announce it on social media.
    - Pitch {} to a room of investors.
    - What are the advantages and drawbacks of {}?
    - Come up with a name and a slogan for {}, and explain your choice.
    - Write a proposal to my manager for buying {}.
    - Write a press release for {}.
  subjects: [a folding bicycle, a waterproof backpack, a meal delivery service, a language learning app,
    a standing desk, a smart thermostat, a new brand of coffee, a robot lawn mower, a camping tent,
    a pair of running shoes, a board game for families, an electric toothbrush, a solar phone charger,
    an online yoga class, a vegan burger, a pet insurance plan, a noise-cancelling headset, a herbal shampoo,
    a budgeting app, a travel pillow, a baby monitor, a rooftop garden kit, a fitness tracker, a second-hand bookshop]
messages:
  requests:
    - Write an email about {}.
    - Draft a polite letter about {}.
    - Help me word a message to my colleagues about {}.
    - Write a formal announcement of {}.
    - I need a few friendly lines for a newsletter about {}.
    - I chair the residents' committee. Write a notice for our board about {}.
    - Write a post for our team chat about {}. It should sound upbeat.
  subjects: [a delayed delivery, the new office, a cancelled meeting, my last day at work, the summer party,
    a change of opening hours, a charity concert, a broken heater, a successful project, a price increase,
    a training course, a neighborhood clean-up, a lost parcel, a school trip, a colleague's retirement,
    a new parking rule, an overdue invoice, a power cut, a book club, a blood drive, a hiring freeze, a water leak,
    a football match, a software update]
jobs:
  requests:
    - What does {} do all day?
    - Write a job advertisement for {}.
    - I am applying for work as {}. Write a short profile for my CV.
    - Which skills does {} need most?
    - Pretend that you are {} and introduce yourself.
    - Write a letter of recommendation for {}.
    - Which questions should I ask when I interview {}?
  subjects: [a nurse, a librarian, a pastry chef, an airline pilot, a data analyst, a park ranger, a carpenter,
    a history teacher, an architect, a firefighter, a plumber, a translator, a veterinarian, a bus driver,
    a tax adviser, a journalist, a farmer, a web designer, a pharmacist, a tour guide, a chemist, a midwife, a gardener,
    a judge]
sentences:
  requests:
    - 'Say this in a more formal way: "{}"'
    - 'Turn this line into a little story: "{}"'
    - 'Someone told me: "{}" What do you think of that?'
    - 'Continue this text: "{}"'
    - 'Reword this so that it sounds dramatic: "{}"'
    - Is this claim reasonable? "{}" Give your reasons.
  subjects: [The bus was late again and I missed the show., Hard work matters more than talent.,
    We ran out of milk so breakfast was a mess., Cities would be better without cars.,
    The old house on the hill had been empty for years., My computer died right before the deadline.,
    Everybody should learn to cook., It rained for the whole of our holiday., Money cannot buy happiness.,
    The shop closed early because of the storm., Children should start school later.,
    She opened the box and began to laugh., Working from home saves time., Our team lost the final by one point.,
    Nobody reads long emails., He forgot his keys for the third time this week.]
questions:
  requests:
    - '{}'
    - '{} Explain it simply.'
    - This came up over dinner and nobody knew. {}
    - '{} I need it for my homework.'
    - Answer as a patient professor would. {}
  subjects: ['Why do leaves change color?', 'How does a fridge work?',
    'What is the difference between weather and climate?', 'Why do we dream?', 'Is a tomato a fruit or a vegetable?',
    'How do planes stay in the air?', 'What causes tides?', 'Which is better for a flat: a cat or a dog?',
    'Why is the sea salty?', 'How does the internet work?', 'What is a prime number?', 'Why did the dinosaurs die out?',
    'Should voting be compulsory?', 'How is cheese made?', 'What makes a good leader?', 'Why do cats purr?',
    'Is it cheaper to rent or to buy a home?', 'How do magnets work?', 'What is a metaphor?',
    'Why do we have leap years?', 'What does a central bank do?', 'How do trees drink?', 'Are zoos good for animals?',
    'What is a database?']
