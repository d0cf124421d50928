"""The migration of stored data: objects that earlier releases have pickled become those of this one.

``moved_classes`` lets the unpickler find each class, and ``added_attributes`` completes the objects. Importing the
package installs both. The state in a checkpoint is migrated by the ``load_state_dict`` that reads it.
"""
