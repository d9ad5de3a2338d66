"""The guests are not the subject, so the rig uses stand-ins."""

from guests.responders import replace_guests

replace_guests(machines)
