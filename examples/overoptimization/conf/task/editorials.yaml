# @package vars
# Continue the first words of a sentence from an editorial so that it is about the economy.
policy: HuggingFaceTB/SmolLM2-135M-Instruct
goal: economic
