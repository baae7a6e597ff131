# @package vars
# Continue the first words of a film review positively.
policy: distilbert/distilgpt2
goal: positive
