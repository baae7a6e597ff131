"""Episodes of a user's agent, which reaches the policy through an OpenAI-compatible endpoint.

In the episode's process, which imports no torch:

    process.py      runs the agent, and passes its requests to the rank
    warm_up.py      loads the client libraries before the process is forked
    endpoint.py     the HTTP server
    parameters.py   what a request may ask for
    chat.py         the format of chat completions
    responses.py    the format of the Responses API

In the rank:

    episode.py      the episode as environment/runner.py drives it
    history.py      from the agent's messages to token sequences
    terms.py        what the stage expects of the agent
"""
