"""The ways in which bytes reach another rank. Each file implements `Transport`; `choice.py` selects one."""
