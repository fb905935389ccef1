"""Why a text is wrong. A guess is tested: the text is changed and read again, and only a change that helps is reported.

`syntax` does that for a text that does not parse, `meaning` for the reports of the checker. Correct texts load none of it.
"""
