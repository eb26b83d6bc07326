"""The worker processes of one machine: how many there are, what they run, and the guard that supervises each."""
